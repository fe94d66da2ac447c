package autorejoin

import (
	"crypto"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/bootstrap"
	"kvd/internal/health"
	"kvd/internal/pki"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/wal"
)

// Host describes the member on this host.
type Host struct {
	Member     bootstrap.Options // its directories, name and initial cluster
	Dir        string            // the directory of recordFile
	Interval   time.Duration     // see observation.Interval
	TieBreaker bool              // its leader-priority is 0
	BuiltinCA  bool              // the built-in CA issues its certificates
	Advertised func() []string   // with the built-in CA, returns its peer URLs at the host's current address
	Notices    *health.Board
	Logger     *slog.Logger
	// MissingMount is not nil if the data may be on a file system that is not mounted.
	MissingMount error
}

// progress is the content of bootstrap.AutoRejoinFile.
type progress struct {
	// Damage says why the last process could not use the data. The next start clears this field.
	Damage string `json:"damage,omitempty"`
	// Rejected is true from that start until a start uses the data again.
	Rejected bool    `json:"rejected,omitempty"`
	Intent   *Intent `json:"intent,omitempty"`
	Ticket   []byte  `json:"ticket,omitempty"` // with the built-in CA, a signer's signature of Intent
}

func (h *Host) readProgress() (p progress, err error) {
	err = readJSON(filepath.Join(h.Member.DataDir, bootstrap.AutoRejoinFile), &p)
	return p, err
}

// writeProgress stores p, or removes the file if p is empty.
func (h *Host) writeProgress(p progress) error {
	if p.Damage != "" || p.Rejected || p.Intent != nil {
		return writeJSON(h.Member.DataDir, bootstrap.AutoRejoinFile, p)
	}
	if _, err := os.Lstat(filepath.Join(h.Member.DataDir, bootstrap.AutoRejoinFile)); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return withDir(h.Member.DataDir, func(dir datadir.Dir) error {
		return errors.Join(dir.Remove(bootstrap.AutoRejoinFile), dir.Sync("."))
	})
}

// MarkDamaged makes the next start replace the member instead of opening its data.
func (h *Host) MarkDamaged(cause error) error {
	p, err := h.readProgress()
	if err != nil {
		return err
	}
	p.Damage = cause.Error()
	return h.writeProgress(p)
}

// HasRejectedData reports whether the member in a data directory has found its data unusable, and waits
// to be replaced.
func HasRejectedData(dataDir string) bool {
	p, err := (&Host{Member: bootstrap.Options{DataDir: dataDir}}).readProgress()
	return err == nil && (p.Damage != "" || p.Rejected)
}

// Removes reports whether the removal of member id is a step of an unfinished replacement.
func (h *Host) Removes(id member.ID) bool {
	p, err := h.readProgress()
	return err == nil && p.Intent != nil && p.Intent.Old == id
}

// recordFile is the name of the file that stores a record.
const recordFile = "member.json"

// record is what a running member stores outside its data directory.
type record struct {
	Name       string                `json:"name"`
	Token      member.ID             `json:"token"` // the digest of initial-cluster-token
	Cluster    member.ClusterID      `json:"cluster"`
	PeerURLs   []string              `json:"peer-urls"` // as registered in the cluster
	Peers      []bootstrap.Seed      `json:"peers"`
	Credential *pki.RejoinCredential `json:"credential,omitempty"`

	// A stored record may lack these fields until the member has run again.
	Member member.ID `json:"member,omitempty"`
	Since  time.Time `json:"since,omitzero"` // when Member first ran on this host
}

// readRecord returns the stored record. It returns an empty one if there is none, or if the host has
// since been configured as another member or for another cluster.
func (h *Host) readRecord() (r record, err error) {
	err = readJSON(filepath.Join(h.Dir, recordFile), &r)
	if r.Name != h.Member.Name || !h.Member.Existing && r.Token != member.TokenDigest(h.Member.Token) {
		r = record{}
	}
	return r, err
}

// CheckNotSuperseded returns the member's ID and an error if the data belongs to a member that this host
// has replaced since. Such data reappears when a disk is mounted over the directory of its successor. It
// lacks the writes since the replacement, and enough such members would form a second cluster.
func (h *Host) CheckNotSuperseded() (member.ID, error) {
	dir := h.Member.Paths().Log
	known, _ := h.readRecord() // An unreadable record shows nothing.
	id, unreadable := wal.IdentityOf(dir)
	info, err := os.Stat(dir)
	if unreadable != nil || err != nil {
		return 0, nil // opening the data reports the error
	}
	isAnotherMember := member.ClusterID(id.Cluster) == known.Cluster && member.ID(id.Member) != known.Member
	if !isAnotherMember || !info.ModTime().Before(known.Since) { // Newer data comes from a command or a restore.
		return 0, nil
	}
	return member.ID(id.Member), fmt.Errorf("the data in %s belongs to member %s, but this host has run member %s since %s; "+
		"if a disk was mounted over that member's data, unmount it; to use this older data anyway, delete %s",
		h.Member.DataDir, member.ID(id.Member), known.Member, known.Since.Format(time.RFC3339), filepath.Join(h.Dir, recordFile))
}

// newRecord returns the record of member self, without a credential.
func (h *Host) newRecord(cluster member.ClusterID, self member.ID, members []member.Member) record {
	r := record{Name: h.Member.Name, Token: member.TokenDigest(h.Member.Token), Cluster: cluster, Member: self}
	for i, p := range pki.PeersOf(members, self, r.Name) {
		if members[i].ID == self {
			r.PeerURLs = p.PeerURLs
		} else {
			r.Peers = append(r.Peers, bootstrap.Seed(p))
		}
	}
	return r
}

// credential derives a credential from the certificates in the data directory. It returns the
// previous credential, last, if that is still up to date or if there is an error.
func (h *Host) credential(last *pki.RejoinCredential) (*pki.RejoinCredential, error) {
	dir, err := datadir.Open(h.Member.DataDir)
	if err != nil {
		return last, err
	}
	defer dir.Close()
	current, err := certificatesIn(dir).RejoinCredential(last)
	if err != nil {
		return last, err
	}
	return current, nil
}

func certificatesIn(dir datadir.Dir) *pki.Host { return &pki.Host{Files: pki.Files{Dir: dir}} }

// key returns the host's private key, and creates one if it is missing or unreadable.
func (h *Host) key() (key crypto.Signer, err error) {
	err = withDir(h.Member.DataDir, func(dir datadir.Dir) (err error) {
		key, err = certificatesIn(dir).Key()
		if err == nil {
			return nil
		}
		var text []byte
		key, text, err = pki.NewKey()
		if err != nil {
			return err
		}
		return dir.Write(filepath.Join(pki.TLSDirectory, pki.KeyFile), text)
	})
	return key, err
}

// readJSON decodes a file. A missing file leaves value unchanged.
func readJSON(path string, value any) error {
	text, err := bounded.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if err := json.Unmarshal(text, value); err != nil {
		return fmt.Errorf("%s is damaged; remove it: %w", path, err)
	}
	return nil
}

// writeJSON replaces a file atomically and durably.
func writeJSON(path, name string, value any) error {
	text, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}
	return withDir(path, func(dir datadir.Dir) error { return dir.Write(name, append(text, '\n')) })
}

// withDir opens the directory at path, creating it if necessary, and passes it to the callback.
func withDir(path string, do func(datadir.Dir) error) error {
	if _, err := datadir.MkdirAll(path); err != nil {
		return datadir.Explain(err)
	}
	dir, err := datadir.Open(path)
	if err != nil {
		return err
	}
	defer dir.Close()
	return datadir.Explain(do(dir))
}
