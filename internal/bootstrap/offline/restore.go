package offline

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/internal/bootstrap"
	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// Restore specifies how to create a member from a snapshot.
type Restore struct {
	Snapshot string
	Member   bootstrap.Options // the new member's directories, name and cluster
	// Bump is added to the revision, so that clients never see it decrease. All earlier revisions
	// are marked as compacted. Zero disables both.
	Bump uint64
	// FromClock replaces Bump with [bootstrap.NextRevision]. Members that are restored separately must agree on
	// their revision, so this is only for a single member. Highest is a revision that is known to have been used.
	FromClock bool
	Highest   int64
	// Unverified accepts a file whose digest is missing or wrong.
	Unverified bool
	// AnyToken means that the user has not chosen Member.Token.
	AnyToken bool
	// Succession returns what the new cluster replaces. If it is nil, nothing is recorded, as by etcdutl.
	Succession func(source Contents) bootstrap.Succession
	// Staged is passed on as [bootstrap.Source.Staged].
	Staged func(dir string) error
}

// Outcome describes a restored member.
type Outcome struct {
	ID       member.ID
	Cluster  member.ClusterID
	Revision int64 // the member's initial revision
	From     int64 // the snapshot's revision
	Alarms   int   // number of alarms in the snapshot
	// Token is the cluster token from which the IDs were derived. It differs from the requested
	// token if that would reuse a member ID of the old cluster.
	Token string
	// Random is true if Token was chosen at random, for a member that is restored alone.
	Random bool
	// FreelistDamage is what was wrong with the snapshot's freelist, which a restore does not use.
	FreelistDamage error
}

// Run performs the restore. It writes nothing until it has read the whole snapshot once, and
// renames the new files into place only when they are completely on disk.
func (r *Restore) Run(ctx context.Context, o Options) (result Outcome, err error) {
	defer useSnapshotRemedy(r.Snapshot, &err)
	// check first, because reading the snapshot may take long
	if err := bootstrap.MayCreate(ctx, r.Member); err != nil {
		return result, err
	}
	file, err := o.open(ctx, r.Snapshot)
	if err != nil {
		return result, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	if err := VerifyDigest(r.Snapshot, &o); err != nil {
		switch {
		case r.Unverified:
		case errors.Is(err, ErrNoDigest):
			return result, fmt.Errorf("snapshot missing hash but --skip-hash-check=false: %w; "+
				"if the file is a database copied from a data directory while no process was writing to it, "+
				"use --skip-hash-check", err)
		default:
			return result, err
		}
	}
	rows := &store.Batch{}
	if result, err = r.prepare(file, rows); err != nil {
		return result, fmt.Errorf("%s: %w", r.Snapshot, err)
	}
	var succession bootstrap.Succession
	if r.Succession != nil {
		source, err := readContents(file, r.Snapshot)
		if err != nil {
			return result, err
		}
		succession = r.Succession(source)
	}
	result.FreelistDamage = file.FreelistDamage()
	as := r.Member
	as.Token = result.Token
	if err := bootstrap.CheckIDsUnused(ctx, as); err != nil {
		return result, err
	}
	result.ID, result.Cluster, err = bootstrap.CreateFrom(ctx, as, bootstrap.Source{
		Database: file, Rows: rows, Succession: succession, Staged: r.Staged,
		Visit: func(bucket store.Bucket, key, value []byte) error {
			if bucket == store.Alarm {
				result.Alarms++
			}
			if err := checkRow(bucket, key, value); err != nil {
				return fmt.Errorf("%s: %w", r.Snapshot, err)
			}
			return nil
		},
	})
	return result, err
}

// prepare validates the snapshot. If the revision is to be bumped, it adds the necessary rows to
// the batch. It returns the old and new revisions and the token.
func (r *Restore) prepare(file *store.File, rows *store.Batch) (result Outcome, err error) {
	defer store.Catch(&err)
	reader, err := file.Read()
	if err != nil {
		return result, err
	}
	defer reader.Close()
	if err := checkKnownFormat(file, reader, r.Snapshot); err != nil {
		return result, err
	}
	if _, err := lease.Load(reader); err != nil {
		return result, err
	}
	if _, err := auth.Load(reader); err != nil {
		return result, err
	}
	result.Token = r.Member.Token
	result.From = mvcc.LastRevision(reader)
	switch {
	case r.needsRandomToken(reader):
		result.Token = "kvd-" + rand.Text()
		result.Random = true
	case r.reusesOldID(reader):
		result.Token += fmt.Sprintf(", restored at entry %d", reader.ConsistentIndex().Index) // the same on all members
	}
	result.Revision = result.From
	switch {
	case r.FromClock:
		result.Revision = bootstrap.NextRevision(max(r.Highest, mvcc.StoredRevision(reader)), time.Now())
		mvcc.RaiseRevision(result.Revision, rows)
	case r.Bump > 0:
		result.Revision, err = mvcc.BumpRevision(reader, r.Bump, rows)
	}
	return result, err
}

// needsRandomToken reports whether a single-member restore needs a random cluster token. Without
// one, the member could get the same IDs as in an earlier restore. Hosts that have since joined
// that earlier cluster would then replicate their data to the member. A restore of several members
// never uses a random token, because each member must derive the same IDs independently. A new
// ID also tells clients that the Raft term starts again, so only a restore that follows etcdutl's rules
// keeps the ID of a cluster that has only ever had one member.
func (r *Restore) needsRandomToken(reader store.Reader) bool {
	if len(r.Member.Cluster) != 1 {
		return false
	}
	members := 0
	reader.Scan(store.Members, nil, nil, func(_, _ []byte) bool {
		members++
		return true
	})
	id := member.NewID(r.Member.Cluster[0].PeerURLs, r.Member.Token)
	return r.AnyToken && (members > 1 || r.FromClock) || r.Member.Paths().SetAsideWithPeers(id)
}

// reusesOldID reports whether a new member would get the ID of a current or removed member of the
// old cluster. Surviving old members would recognize that ID and replicate the old data to it. The
// result is false if the old cluster had only one member.
func (r *Restore) reusesOldID(reader store.Reader) bool {
	old := map[string]bool{}
	add := func(key, _ []byte) bool {
		old[string(key)] = true
		return true
	}
	reader.Scan(store.Members, nil, nil, add)
	several := len(old) > 1
	reader.Scan(store.MembersRemoved, nil, nil, add)
	return several && slices.ContainsFunc(r.Member.Cluster, func(s bootstrap.Seed) bool {
		return old[member.NewID(s.PeerURLs, r.Member.Token).String()]
	})
}

// ErrForeign indicates that a file is another application's database.
var ErrForeign = errors.New("it is not a kvd or etcd database")

// checkKnownFormat rejects a database of another application or of a later version.
func checkKnownFormat(file *store.File, reader store.Reader, path string) error {
	buckets, err := file.Buckets()
	if err != nil {
		return err
	}
	for _, name := range []store.Bucket{store.Key, store.Meta} {
		if !slices.Contains(buckets, name) {
			return fmt.Errorf("%w: it has no bucket %q", ErrForeign, name)
		}
	}
	return bootstrap.CheckVersion(reader, path)
}

// checkRow rejects a row of the key bucket that a member could not parse.
func checkRow(bucket store.Bucket, key, value []byte) error {
	if bucket != store.Key {
		return nil
	}
	rev, _, err := mvcc.ParseRowKey(key)
	if err != nil {
		return err
	}
	if _, err := mvcc.Parse(value); err != nil {
		return fmt.Errorf("record %v: %w", rev, err)
	}
	return nil
}
