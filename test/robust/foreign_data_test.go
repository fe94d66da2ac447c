package robust

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// An outcome is what becomes of a member that starts with files from elsewhere.
type outcome string

const (
	refused  outcome = "refused"   // it ends, and says why
	keptOut  outcome = "kept out"  // it waits for members that never come, and says so
	caughtUp outcome = "caught up" // it answers as the others do
)

// A swap puts files from elsewhere into a member's data directory.
type swap struct {
	name string
	from string  // a data directory
	part string  // of both
	want outcome // "": refused or caught up, by what the leader remembers of the member
}

// One host is given each kind of foreign files, in an order that the seed decides, while clients use all
// three hosts. If the member rejects the files, it is repaired with its original files, and at the end with
// "kvd member rejoin".
func TestForeignDataDirectoryCausesNoDivergence(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Args: []string{"--snapshot-count=1000000"}}) // the log reaches back to every old database
	l := c.load()
	host := c.IntN(3)
	var all []swap
	for range rounds(t) {
		l.waitWrites(0, 1, 2)
		all = c.swaps(host)
		for _, at := range c.Perm(len(all)) {
			own, got := l.swap(host, all[at])
			if got != caughtUp {
				replaceTree(t, c.Members[host].DataDir, own)
				c.Launch(host)
			}
		}
	}
	l.swap(host, all[0])
	o := c.Members[host].Options
	c.bin.MustRun(t, "member", "rejoin", "--yes", "--name", o.Name, "--data-dir", o.DataDir, "--initial-cluster", o.Cluster,
		"--listen-peer-urls", o.PeerURL, "--initial-advertise-peer-urls", o.PeerURL)
	c.Launch(host)
	l.waitWrites(0, 1, 2)
	l.finish()
}

// swaps prepares the files for a member that runs. The first is always refused.
func (c *cluster) swaps(host int) []swap {
	c.t.Helper()
	o := c.Members[host].Options
	old, empty := filepath.Join(c.t.TempDir(), "old"), c.t.TempDir()
	c.Pause(host)
	replaceTree(c.t, old, o.DataDir)
	c.Resume(host)

	restore := func(snapshot string, flags ...string) string {
		dir := filepath.Join(c.t.TempDir(), "restored")
		c.bin.MustRun(c.t, append([]string{"snapshot", "restore", snapshot, "--data-dir", dir}, flags...)...)
		return dir
	}
	asHost := []string{
		"--skip-hash-check", "--name", o.Name, "--initial-advertise-peer-urls", o.PeerURL,
		"--initial-cluster", o.Cluster, "--initial-cluster-token", c.Members[host].Token,
	}
	snapshot := c.snapshot(host)
	restored := restore(snapshot, asHost...)
	// kvd never restores with the IDs of a running cluster, but etcdutl does.
	twin := filepath.Join(c.t.TempDir(), "twin")
	bumped := filepath.Join(restore(snapshot), "member/snap/db")
	oracle.Etcdutl(c.t).MustRun(c.t, append([]string{"snapshot", "restore", bumped, "--data-dir", twin}, asHost...)...)
	return []swap{
		{"a directory restored with the cluster's IDs", twin, ".", refused},
		{"a directory restored with other IDs", restored, ".", keptOut},
		{"a restored database", twin, "member/snap", refused},
		{"the log of a restore", twin, "member/wal", refused},
		{"an empty directory", empty, ".", refused},
		{"an old copy", old, ".", ""},
		{"an old log", old, "member/wal", ""},
		{"an old database", old, "member/snap", caughtUp},
	}
}

// swap starts a member with files from elsewhere, and returns a copy of those that it had. Unless it
// has caught up, it has ended.
func (l *load) swap(host int, e swap) (own string, got outcome) {
	l.t.Helper()
	s := l.Members[host]
	l.waitWrites(0, 1, 2)
	l.Kill(host)
	l.waitWrites(l.Others(host)...) // both have all that it has acknowledged: raft survives no more forgetting than that
	own = filepath.Join(l.t.TempDir(), "own")
	replaceTree(l.t, own, s.DataDir)
	replaceTree(l.t, filepath.Join(s.DataDir, e.part), filepath.Join(e.from, e.part))
	l.Launch(host)
	m := l.Members[host]
	keys := pb.NewKVClient(m.Dial(oracle.FastReconnect()))
	testkit.Retry(l.t, e.name+" is refused, kept out or brought up to date", func(ctx context.Context) (err error) {
		select {
		case <-m.Exited():
			got = refused
		default:
			if got = keptOut; e.want != keptOut || !strings.Contains(m.Log(), "members have different clusters or diverged data") {
				got, err = caughtUp, errOf(keys.Range(ctx, &pb.RangeRequest{Key: []byte("k")}))
			}
		}
		return err
	})
	l.t.Logf("%s: %s", e.name, got)
	if e.want != "" && got != e.want {
		l.t.Fatalf("%s: %s, not %s", e.name, got, e.want)
	}
	switch got {
	case refused:
		checkNoPanic(l.t, m)
		log := m.Log() // connections that are just being made may log after the last error
		if said := log[strings.LastIndex(log, " ERROR ")+1:]; !strings.Contains(said, "rejoin") && !strings.Contains(said, "add it again") {
			l.t.Errorf("%s is refused without a way out:\n%s", e.name, said)
		}
		l.Kill(host)
	case keptOut:
		l.waitWrites(l.Others(host)...)
		l.Kill(host)
	}
	return own, got
}

// snapshot saves a member's snapshot, and returns the file.
func (c *cluster) snapshot(i int) string {
	c.t.Helper()
	stream, err := pb.NewMaintenanceClient(c.Dial(i)).Snapshot(c.t.Context(), &pb.SnapshotRequest{})
	var data []byte
	for err == nil {
		var part *pb.SnapshotResponse
		part, err = stream.Recv()
		data = append(data, part.GetBlob()...)
	}
	path := filepath.Join(c.t.TempDir(), "snapshot.db")
	if errors.Is(err, io.EOF) {
		err = os.WriteFile(path, data, 0o600)
	}
	testkit.Must(c.t, err)
	return path
}

// replaceTree makes one directory a copy of another.
func replaceTree(t *testing.T, to, from string) {
	t.Helper()
	testkit.Must(t, os.RemoveAll(to))
	testkit.Output(t, "cp", "-a", "--sparse=always", from, to)
}
