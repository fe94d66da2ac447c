package provision

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/bootstrap"
	"kvd/internal/pki"
	"kvd/internal/pki/parentca"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/wal"
)

// tokenValidity is the lifetime of the join token that "kvd cluster create" prints.
const tokenValidity = time.Hour

// errUnreadableWAL means that the member's ID cannot be read from its WAL.
var errUnreadableWAL = errors.New("cannot identify the member")

// dataDirectory is the data directory of the host being provisioned.
type dataDirectory struct {
	pki.Files // Root is nil until the directory exists
	path      string
	layout    bootstrap.Options
	member    member.ID        // the member that the data belongs to; 0 if there is no data
	damage    error            // why the WAL does not identify the member; nil if it does or if there is none
	created   bool             // prepare created the directory
	cluster   member.ClusterID // valid if member is
	// givenUp describes the other data that the service's record names, if the plan gives it up.
	givenUp string
}

// open inspects the directory without changing it. The caller must call close even if open fails.
func (d *dataDirectory) open(at bootstrap.Options) error {
	d.path = at.DataDir
	d.layout = at
	var err error
	d.Dir, err = datadir.Open(d.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	kind, err := datadir.Identify(d.path)
	if err != nil {
		return err
	}
	if kind == datadir.Proxy {
		return fmt.Errorf("%s is the data directory of a proxy; choose another data-dir", d.path)
	}
	log := at.Paths().Log
	if entries, err := os.ReadDir(log); errors.Is(err, fs.ErrNotExist) || err == nil && len(entries) == 0 {
		return nil // A member that failed before it created its WAL counts as never started.
	}
	id, err := wal.IdentityOf(log)
	if err != nil {
		return fmt.Errorf("%w in %s: %w; if the data is damaged, \"kvd cluster reset\" moves it aside", errUnreadableWAL, d.path, err)
	}
	d.member = member.ID(id.Member)
	d.cluster = member.ClusterID(id.Cluster)
	return nil
}

// prepare creates the directory if necessary, and changes the owner of the files that root wrote
// there to the service's user. This cannot be left to systemd, which fixes ownership only if root
// owns the directory itself. After a reboot, root no longer does.
func (d *dataDirectory) prepare(ctx context.Context, s service) error {
	if d.Root == nil {
		if err := os.Mkdir(d.path, 0o700); err != nil {
			return err
		}
		d.created = true
		var err error
		d.Dir, err = datadir.Open(d.path)
		if err != nil {
			return err
		}
		if err := atomicfile.SyncDir(filepath.Dir(d.path)); err != nil {
			return err
		}
	}
	if os.Geteuid() == 0 && d.Owner == nil && d.isUnused() {
		if uid, gid, ok := s.user(ctx); ok {
			if err := errors.Join(d.Root.Chown(".", uid, gid), d.FindOwner()); err != nil {
				return err
			}
		}
	}
	for _, top := range []string{pki.TLSDirectory, pki.Directory, bootstrap.RejoinFile} {
		if err := d.ChownAll(top); err != nil {
			return fmt.Errorf("change the owner of the files in %s: %w", d.path, err)
		}
	}
	return nil
}

// isUnused reports whether the directory contains only what the commands put there. A directory
// with other content may have been configured by mistake, so prepare does not change its owner.
func (d *dataDirectory) isUnused() bool {
	entries, err := fs.ReadDir(d.Root.FS(), ".")
	return err == nil && !slices.ContainsFunc(entries, func(e fs.DirEntry) bool {
		return !slices.Contains([]string{pki.TLSDirectory, pki.Directory, bootstrap.RejoinFile, "lost+found"}, e.Name())
	})
}

// close closes the directory. If prepare created it and it is still empty, close removes it.
func (d *dataDirectory) close() {
	if d.Root == nil {
		return
	}
	d.Root.Close()
	if d.created {
		os.Remove(d.path) //nolint:errcheck // this fails if the directory is not empty
	}
}

// read returns the content of a file in the directory, or nil if the file does not exist.
func (d *dataDirectory) read(name ...string) ([]byte, error) {
	if d.Root == nil {
		return nil, nil
	}
	text, err := d.Read(filepath.Join(name...))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return text, err
}

// has reports whether a path exists in the directory.
func (d *dataDirectory) has(name ...string) bool {
	if d.Root == nil {
		return false
	}
	_, err := d.Root.Lstat(filepath.Join(name...))
	return err == nil
}

// tlsPath returns the path of one of the member's TLS files.
func (d *dataDirectory) tlsPath(name string) string {
	return filepath.Join(d.path, pki.TLSDirectory, name)
}

// host returns the store of the member's certificates.
func (d *dataDirectory) host() *pki.Host { return &pki.Host{Files: d.Files} }

func (d *dataDirectory) hasKey() bool { return d.has(pki.TLSDirectory, pki.KeyFile) }

// key returns the host's private key, generating one if necessary.
func (d *dataDirectory) key() (key crypto.Signer, err error) {
	text, err := d.read(pki.TLSDirectory, pki.KeyFile)
	if err != nil {
		return nil, err
	}
	if text != nil {
		if key, err = pki.ParseKey(text); err != nil {
			err = fmt.Errorf("read this host's private key %s: %w; restore it from a copy, "+
				"or delete it if the host has never been a member", d.tlsPath(pki.KeyFile), err)
		}
		return key, err
	}
	if key, text, err = pki.NewKey(); err != nil {
		return nil, err
	}
	if err := d.writeTLS(pki.KeyFile, text); err != nil {
		return nil, err
	}
	return key, d.Sync(".") // The key must be durable before the cluster identifies the host by it.
}

func (d *dataDirectory) writeTLS(name string, text []byte) error {
	return d.Write(filepath.Join(pki.TLSDirectory, name), text)
}

// certifies reports whether this host's peer certificate is valid for address.
func (d *dataDirectory) certifies(address string) bool {
	chain, err := parentca.ReadCertificates(d.tlsPath(pki.PeerFile))
	return err == nil && chain[0].VerifyHostname(address) == nil
}

// signForSelf issues the member's certificates from the CA in this directory.
func (d *dataDirectory) signForSelf(name string, hosts []string) (*pki.Certificates, error) {
	signer, err := pki.Open(d.Files)
	if err != nil {
		return nil, err
	}
	key, err := d.key()
	if err != nil {
		return nil, err
	}
	return signer.SignMember(key.Public(), pki.Identity{ID: d.member, Name: name, Hosts: hosts})
}

// createToken creates a join token that the given number of hosts can use. They contact this host
// at addresses.
func (d *dataDirectory) createToken(addresses []string, hosts int) (pki.Token, error) {
	token, _, err := pki.NewTokenStore(d.Files).Create(addresses, tokenValidity, hosts, time.Now())
	return token, err
}

// setAside renames the member's directories, and the other given entries of the data directory, to
// timestamped names, which later starts ignore.
func (s setup) setAside(others ...string) error {
	old, err := bootstrap.Inspect(s.data.layout)
	if err != nil {
		return err
	}
	defer old.Release()
	date := old.AsideDate(time.Now(), s.data.path)
	aside, err := old.SetAside(bootstrap.AsideMark + date)
	if err != nil {
		return err
	}
	for _, name := range others {
		to := bootstrap.AsidePrefix + date + "-" + name
		if err := s.data.Rename(name, to); err != nil {
			return fmt.Errorf("in %s: %w", s.data.path, err)
		}
		aside = append(aside, filepath.Join(s.data.path, to))
	}
	if len(aside) > 0 {
		s.Printf("Moved aside; delete these when you no longer need them:\n  %s", strings.Join(aside, "\n  "))
	}
	return bootstrap.ForgetRejoin(s.data.path)
}

// certificates returns the key and certificate directories that exist on this host.
func (d *dataDirectory) certificates() []string {
	return slices.DeleteFunc([]string{pki.TLSDirectory, pki.Directory}, func(name string) bool { return !d.has(name) })
}
