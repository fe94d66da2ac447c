package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"kvd/internal/atomicfile"
	"kvd/internal/member"
	"kvd/internal/store"
	"kvd/internal/vfs"
)

// checkWrongCluster asks the others once more about a cluster that this member has begun and
// that has never had a leader, as far as it knows. If they are in another one that knows
// this member, it was begun by mistake: the start is refused, or, once the options say
// that the cluster exists, the member is made anew to join it. It reports whether it was.
func (m *Member) checkWrongCluster(ctx context.Context, o *Options) (anew bool, err error) {
	if o.ForceNew || len(o.Cluster) < 2 && o.SRV.Domain == "" {
		return false, nil
	}
	if had, err := m.everHadLeader(); had || err != nil {
		return false, err
	}
	seeds := o.Cluster
	if o.SRV.Domain != "" {
		limited, cancel := context.WithTimeout(ctx, probeTimeout)
		found, err := o.srvFinder().seeds(limited)
		cancel()
		if err != nil { // a member with a log needs no records
			return false, ctx.Err()
		}
		seeds = found
	}
	o.Progress("asking the other members whether they are in the cluster that this one has begun")
	err = o.survey().queryAll(ctx, seeds, func(url string, r member.Report) error {
		return o.survey().checkOtherCluster(url, r, m.Cluster, m.ID)
	})
	if _, other := errors.AsType[*otherClusterError](err); !other || !o.Existing {
		return false, err
	}
	as, err := candidate{o}.identify(ctx)
	if err != nil {
		return false, err
	}
	o.Logger.Warn("this member had begun a cluster of its own, in which nothing was ever elected; it is made anew to join the one that exists",
		"cluster-id", m.Cluster.String(), "existing-cluster-id", as.cluster.String())
	if err := m.remove(o); err != nil {
		return false, fmt.Errorf("make the member anew: %w", err)
	}
	return true, m.create(ctx, o, as)
}

// everHadLeader reports whether there may be more here than the entries that every founder
// writes by itself: a leader begins with an entry of a later term, and a member that was restored
// from a snapshot has a log that begins behind it, and keys.
func (m *Member) everHadLeader() (hasKeys bool, err error) {
	last, err := m.Log.LastIndex()
	if last == 0 || err != nil { // it has joined, and no member has contacted it yet
		return true, err
	}
	term, err := m.Log.Term(last)
	if err != nil || term > 1 || m.Log.Start().Index > 0 {
		return true, err
	}
	err = view(m.Store, func(r store.Reader) error {
		r.Scan(store.Key, nil, nil, func(_, _ []byte) bool { hasKeys = true; return false })
		return nil
	})
	return hasKeys, err
}

// remove removes a member that has only the entries it began with. The database goes
// first: without it the log is still whole, and the next start is where this one was.
func (m *Member) remove(o *Options) error {
	if err := errors.Join(m.Log.Close(), m.Store.Close()); err != nil {
		return err
	}
	m.Log, m.Store = nil, nil
	if err := errors.Join(os.Remove(o.Paths().Database), atomicfile.SyncDir(o.Paths().Snap)); err != nil {
		return err
	}
	segments, err := vfs.Glob(filepath.Join(o.Paths().Log, "*.wal"))
	if err != nil {
		return err
	}
	slices.Reverse(segments) // the first one holds the entries
	for _, path := range segments {
		if err := os.Remove(path); err != nil {
			return err
		}
	}
	return atomicfile.SyncDir(o.Paths().Log)
}
