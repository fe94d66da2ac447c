package bootstrap

import (
	"cmp"
	"encoding/json"
	"fmt"
	"path/filepath"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

// These files record the cluster's origin: its index and revision right after the bootstrap
// entries.
const (
	originFile    = "origin"     // in Paths.Own
	logOriginFile = "kvd-origin" // in a separate WAL directory, which can be moved independently
)

// Origins holds the origins recorded next to the database and next to the WAL. An origin is unknown
// if none was recorded.
type Origins struct{ Origin, LogOrigin member.Position }

// Pairing holds the facts that determine whether a database and a WAL belong to the same history.
// Matching entry indexes are not enough, because every cluster with the same number of initial
// members begins with the same indexes.
type Pairing struct {
	Database        member.Position // the last applied entry
	DatabaseTerm    uint64          // its term according to the database; 0 if not recorded
	LogTerm         uint64          // its term according to the WAL
	LogStart        uint64          // the WAL starts after this index
	LastTerm        uint64          // term of the last WAL entry
	BootstrapOrigin member.Position // the origin, if the WAL starts at the first entry
	Origins
}

// ConsistentIndexOf returns a database's consistent index. At cluster version 3.4, it omits the term:
// etcd 3.4 does not update a term that kvd or a restored snapshot has left in the database. The
// bootstrap term is kept, because it marks a database that kvd has just restored.
func ConsistentIndexOf(database store.Reader) store.ConsistentIndex {
	at := database.ConsistentIndex()
	members, err := member.Load(database)
	if err == nil && members.ClusterVersion().Line() == oldestInPlace && at.Term > member.BootstrapTerm {
		at.Term = 0
	}
	return at
}

// readPairing reads a Pairing from a WAL and a database. It fails if the WAL does not contain the
// database's last entry.
func readPairing(log *wal.Log, database store.Reader, recorded Origins) (Pairing, error) {
	at := ConsistentIndexOf(database)
	p := Pairing{
		Database: member.Position{Index: at.Index, Revision: mvcc.StoredRevision(database)}, DatabaseTerm: at.Term,
		LogStart: log.Start().Index, Origins: recorded,
	}
	for p.LogStart == 0 {
		if term, err := log.Term(p.BootstrapOrigin.Index + 1); err != nil || term != member.BootstrapTerm {
			break
		}
		p.BootstrapOrigin = member.Position{Index: p.BootstrapOrigin.Index + 1, Revision: 1}
	}
	last, err := log.LastIndex()
	if err != nil {
		return p, err
	}
	p.LastTerm, err = log.Term(last)
	if err != nil {
		return p, err
	}
	p.LogTerm, err = log.Term(at.Index)
	return p, err
}

// bootstrapping reports whether the WAL has only the bootstrap entries.
func (p Pairing) bootstrapping() bool { return p.LastTerm == member.BootstrapTerm }

// restored reports whether the member is as a restore leaves it: the database includes the bootstrap
// entries, and no entry follows them.
func (p Pairing) restored() bool { return p.bootstrapping() && p.LogStart > 0 }

// settledOrigin returns the cluster's origin. It derives the origin from the WAL and the database
// as long as that is still possible, and otherwise uses the recorded value.
func (p Pairing) settledOrigin() member.Position {
	switch {
	case p.restored():
		return p.Database
	case p.LogStart > 0 || !p.bootstrapping() && p.Origin.Known():
		return cmp.Or(p.Origin, p.LogOrigin)
	case p.BootstrapOrigin.Contradicts(p.Database): // the database was copied in manually
		return member.Position{}
	}
	return p.BootstrapOrigin
}

// Mismatch returns an error if there is evidence that the database and the WAL belong to different
// histories, even though their entry indexes match.
func (p Pairing) Mismatch() error {
	switch {
	case p.DatabaseTerm != 0 && p.Database.Known() && p.DatabaseTerm != p.LogTerm:
		return fmt.Errorf("entry %d has term %d in the database, but term %d in the WAL", p.Database.Index, p.DatabaseTerm, p.LogTerm)
	case p.LastTerm <= member.BootstrapTerm: // nothing to replay; the origin will be recorded again
		return nil
	case p.DatabaseTerm == member.BootstrapTerm && p.Database.HasData() && p.Origin.Revision != p.Database.Revision:
		return fmt.Errorf("the database was restored at revision %d and has not run since, "+
			"but the WAL belongs to a member that has run; replaying it would undo the restore", p.Database.Revision)
	case p.Origin.HasData() && p.LogStart == 0:
		return fmt.Errorf("the member was restored at revision %d, "+
			"but the WAL belongs to a cluster that was bootstrapped empty", p.Origin.Revision)
	case p.Origin.Contradicts(p.Database):
		return fmt.Errorf("the member began with %s (member/kvd/%s), which cannot lead to the database's %s",
			p.Origin, originFile, p.Database)
	case p.LogOrigin.Contradicts(p.Origin) || p.LogOrigin.Contradicts(p.Database):
		return fmt.Errorf("the WAL began with %s (its file %s), which cannot lead to the data directory's %s",
			p.LogOrigin, logOriginFile, cmp.Or(p.Origin, p.Database))
	}
	return nil
}

// Remedy returns advice for a WAL and a database that do not belong together.
func (p Paths) Remedy() string {
	if p.hasSecondWAL() {
		return fmt.Sprintf("there is another WAL in %s, where a restore without --wal-dir puts it: "+
			"move the files out of %s, and replace them with those in %s",
			p.defaultWAL(), p.Log, p.defaultWAL())
	}
	return "put back a matching database and WAL; or replace this member (kvd member rejoin); " +
		"or move both away and restore again, with --wal-dir if wal-dir is set"
}

// hasSecondWAL reports whether the data directory contains a WAL even though wal-dir points elsewhere.
func (p Paths) hasSecondWAL() bool {
	usual, err := filepath.EvalSymlinks(p.defaultWAL())
	return err == nil && p.Log != p.defaultWAL() && p.Log != usual && wal.Exists(usual)
}

func (p Paths) divergedError(why error) error {
	return fmt.Errorf("%w: the database %s and the WAL in %s have diverged: %w; %s", ErrInconsistent, p.Database, p.Log, why, p.Remedy())
}

// originJSON is the JSON format of an origin file. It is valid only with a WAL that has the same
// IDs.
type originJSON struct {
	Member  string `json:"member"`
	Cluster string `json:"cluster"`
	member.Position
}

func newOriginJSON(of wal.Identity, at member.Position) originJSON {
	return originJSON{member.ID(of.Member).String(), member.ClusterID(of.Cluster).String(), at}
}

// hasSeparateWAL reports whether the WAL is in a separate directory.
func (p Paths) hasSeparateWAL() bool { return p.Log != p.defaultWAL() }

// Origins returns the recorded origins for the member with the given WAL identity. If a file is
// missing or corrupt, its origin is unknown.
func (p Paths) Origins(of wal.Identity) Origins {
	read := func(path string) member.Position {
		var row originJSON
		text, err := bounded.ReadFile(path)
		if err != nil || json.Unmarshal(text, &row) != nil || row != newOriginJSON(of, row.Position) {
			return member.Position{}
		}
		return row.Position
	}
	recorded := Origins{Origin: read(filepath.Join(p.Own, originFile))}
	if p.hasSeparateWAL() { // the file is kept current only in a separate WAL directory
		recorded.LogOrigin = read(filepath.Join(p.Log, logOriginFile))
	}
	return recorded
}

func (p Paths) writeOrigin(of wal.Identity, at member.Position) error {
	text, err := json.Marshal(newOriginJSON(of, at))
	if err != nil {
		return err
	}
	write := func(dir, name string) error {
		return atomicfile.Write(filepath.Join(dir, name), append(text, '\n'), atomicfile.Options{})
	}
	if err := write(p.Own, originFile); err != nil || !p.hasSeparateWAL() {
		return err
	}
	return write(p.Log, logOriginFile)
}

// pairing reads the member's Pairing. The entry indexes of the database and the WAL must match.
func (m *Member) pairing(o *Options) (p Pairing, err error) {
	err = view(m.Store, func(r store.Reader) error {
		p, err = readPairing(m.Log, r, o.Paths().Origins(m.Log.Identity()))
		return err
	})
	return p, err
}

// checkPairing rejects a database and a WAL that belong to different histories.
func (m *Member) checkPairing(o *Options) error {
	p, err := m.pairing(o)
	if err != nil {
		return err
	}
	if err := p.Mismatch(); err != nil {
		return o.Paths().divergedError(err)
	}
	return nil
}

// recordOrigin determines the cluster's origin and writes it to a file, because later it can no
// longer be derived from the WAL and the database.
func (m *Member) recordOrigin(o *Options) error {
	p, err := m.pairing(o)
	if err != nil {
		return err
	}
	m.Bootstrapping = p.bootstrapping()
	m.Restored = p.restored()
	m.Origin = p.settledOrigin()
	if m.Origin == p.Origin && (m.Origin == p.LogOrigin || !o.Paths().hasSeparateWAL()) {
		return nil
	}
	err = o.Paths().writeOrigin(m.Log.Identity(), m.Origin)
	switch {
	case err == nil:
	case m.Origin.HasData(): // the next start would mistake the WAL for a stale one
		return fmt.Errorf("record that this member was restored: %w", err)
	default:
		o.Logger.Warn("failed to record the cluster's origin; the next start will retry", "error", err)
	}
	return nil
}
