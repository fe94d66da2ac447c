package robust

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// keyHash is what a member, or a restored database, says of its keys.
type keyHash struct {
	Hash            uint32 `json:"hash"`
	CompactRevision int64  `json:"compactRevision"`
}

// backupWriter changes keys, and notes what the cluster answers about them.
type backupWriter struct {
	random  *rand.Rand
	answers map[int64]keyHash
	newest  int64
	keeps   bool // never compacts
}

// write makes a change, and now and then asks for the hash right after it. What fails is left
// out.
func (w *backupWriter) write(ctx context.Context, c *clientv3.Client) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	key := fmt.Sprintf("key-%d", w.random.IntN(50))
	switch w.random.IntN(20) {
	case 0:
		c.Delete(ctx, key) // any result will do
	case 1:
		if !w.keeps {
			c.Compact(ctx, w.newest-w.random.Int64N(30)) // any result will do
		}
	case 2:
		c.Grant(ctx, 600) // any result will do
	}
	put, err := c.Put(ctx, key, strings.Repeat(key, 1+w.random.IntN(20)))
	if err != nil {
		return
	}
	w.newest = put.Header.Revision
	if w.random.IntN(5) > 0 { // to ask takes longer than to write
		return
	}
	endpoint := c.Endpoints()[0]
	answer, err := c.HashKV(ctx, endpoint, w.newest)
	if err == nil && answer.HashRevision == w.newest {
		w.answers[w.newest] = keyHash{answer.Hash, answer.CompactRevision}
	}
}

// backupFault is what happens while a round of changes is written.
type backupFault struct {
	what   string
	bucket s3Fault
	begin  func(t *testing.T, c *oracle.Cluster, leader *oracle.Member) // in the midst of the round
	end    func(leader *oracle.Member)
}

func kill(_ *testing.T, _ *oracle.Cluster, leader *oracle.Member) { leader.Kill() }

func pause(t *testing.T, _ *oracle.Cluster, leader *oracle.Member) {
	if err := leader.Pause(); err != nil {
		t.Error(err)
	}
}

func resume(leader *oracle.Member) { leader.Resume() } // a test that needs it fails without

// replace lets another member lead.
func replace(t *testing.T, c *oracle.Cluster, leader *oracle.Member) {
	for _, s := range c.Statuses(t.Context()) {
		if s.GetHeader().GetMemberId() != s.GetLeader() {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			at := slices.Index(c.Members, leader)
			if _, err := c.Client(t, at).MoveLeader(ctx, s.GetHeader().GetMemberId()); err != nil {
				t.Logf("move the leader: %v", err) // it may have moved already
			}
			return
		}
	}
}

var backupFaults = []backupFault{
	{what: "the sender is killed, and the bucket throttles", bucket: respondWithError(http.StatusServiceUnavailable, "SlowDown"), begin: kill, end: (*oracle.Member).Relaunch},
	{what: "the sender is cut off, and the bucket is slow", bucket: delayResponse, begin: pause, end: resume},
	{what: "the sender is replaced, and answers of the bucket are lost", bucket: dropResponse, begin: replace},
	{what: "the sender is killed, and the bucket is full", bucket: respondWithError(http.StatusInsufficientStorage, "XMinioStorageFull"), begin: kill, end: (*oracle.Member).Relaunch},
	{what: "nothing happens"},
}

// TestAnyRevisionOfABackupIsRestored injects faults into the leader, which sends the backup, and
// the target, while much is written; then it restores points in time at random and compares their
// hash with what the cluster had answered. KVD_BACKUP_MOMENTS says how many.
func TestAnyRevisionOfABackupIsRestored(t *testing.T) {
	t.Parallel()
	most := testkit.Number(t, "KVD_BACKUP_MOMENTS", 12)
	directory, s3 := t.TempDir(), startS3(t)
	targets := []string{"file://" + directory, "s3://backups/a/prefix"}
	kvd := oracle.Kvd(t)
	cluster := oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{
		Args:   []string{"--backup=" + strings.Join(targets, ",")},
		Member: func(_ int, o *oracle.Options) { o.Env = s3.variables },
	})
	w := &backupWriter{random: rand.New(rand.NewPCG(testkit.SeedFrom(t, "KVD_ROBUST_SEED"), 1)), answers: map[int64]keyHash{}}
	for _, target := range targets {
		waitBackup(t, s3.variables, target, 0)
	}
	for _, now := range backupFaults {
		leader := cluster.Leader()
		client := cluster.Client(t, (slices.Index(cluster.Members, leader)+1)%len(cluster.Members))
		s3.inject(now.bucket)
		changes := max(150, 2*most)
		for i := range changes {
			if i == changes/2 && now.begin != nil {
				now.begin(t, cluster, leader) // what it had not sent is sent by the next
			}
			w.write(t.Context(), client)
		}
		s3.inject(nil)
		if now.end != nil {
			now.end(leader)
		}
		t.Logf("revision %d: %s", w.newest, now.what)
	}
	for _, target := range targets {
		waitBackup(t, s3.variables, target, w.newest)
	}
	revisions := slices.Sorted(maps.Keys(w.answers))
	if len(revisions) < most {
		t.Fatalf("the cluster has answered for %d points in time only", len(revisions))
	}
	w.random.Shuffle(len(revisions), func(i, j int) { revisions[i], revisions[j] = revisions[j], revisions[i] })
	begun := time.Now()
	for i, revision := range revisions[:most] {
		target, want := targets[i%len(targets)], w.answers[revision]
		if got := restoreAt(t, s3.variables, target, revision); got != want {
			t.Errorf("revision %d from %s: %+v, the cluster answered %+v", revision, target, got, want)
		}
	}
	t.Logf("%d of %d points in time were restored in %v", most, len(revisions), time.Since(begun).Round(time.Second))
}

func runWith(kvd oracle.Binary, variables []string, args ...string) ([]byte, error) {
	cmd := exec.Command(kvd.Path, args...)
	cmd.Env = append(oracle.Environment(), variables...)
	var errs strings.Builder
	cmd.Stderr = &errs
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("kvd %q: %w\n%s", args, err, &errs)
	}
	return out, err
}

// preview is what "kvd restore --preview" says.
type preview struct {
	Revision int64
	Newest   time.Time
}

// previewed asks a backup what would be restored.
func previewed(t *testing.T, variables []string, target string, more ...string) (answer preview, err error) {
	t.Helper()
	out, err := runWith(oracle.Kvd(t), variables, append([]string{"restore", target, "--preview", "-w", "json", "--data-dir", filepath.Join(t.TempDir(), "none")}, more...)...)
	if err != nil {
		return answer, err
	}
	if err := json.Unmarshal(out, &answer); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return answer, nil
}

// restoreAt restores a member as of a revision, and returns the hash of its keys.
func restoreAt(t *testing.T, variables []string, target string, revision int64) (hash keyHash) {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "restored")
	defer os.RemoveAll(dir) // a thousand of them fill a disk
	if _, err := runWith(oracle.Kvd(t), variables, "restore", target, "--revision", fmt.Sprint(revision), "--bump-revision=0", "--data-dir", dir); err != nil {
		t.Error(err)
		return hash
	}
	out, err := runWith(oracle.Kvd(t), nil, "hashkv", "-w", "json", filepath.Join(dir, "member", "snap", "db"))
	if err == nil {
		err = json.Unmarshal(out, &hash)
	}
	if err != nil {
		t.Error(err)
	}
	return hash
}

// TestBackupKeepsWriteTimesAcrossALeaderChange kills the leader between two parts. The next one has followed, and
// says when each of the writes that it sends was made.
func TestBackupKeepsWriteTimesAcrossALeaderChange(t *testing.T) {
	t.Parallel()
	directory, kvd := t.TempDir(), oracle.Kvd(t)
	target := "file://" + directory
	cluster := oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{Args: []string{"--backup=" + target, "--backup-verify=false"}})
	waitBackup(t, nil, target, 0)
	leader := cluster.Leader()
	client := cluster.Client(t, (slices.Index(cluster.Members, leader)+1)%len(cluster.Members))
	put := func() (revision int64) {
		testkit.Eventually(t, "a put succeeds", func() bool {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			defer cancel()
			answer, err := client.Put(ctx, "key", "value")
			if err == nil {
				revision = answer.Header.Revision
			}
			return err == nil
		})
		return revision
	}
	parts := func() int {
		all, _ := filepath.Glob(filepath.Join(directory, "*", "log-*")) // the pattern is well formed
		return len(all)
	}
	put()
	before := parts()
	testkit.Eventually(t, "a part was sent", func() bool { return parts() > before })
	want, written := put(), time.Now()
	testkit.Eventually(t, "the times differ", func() bool { return time.Since(written) > 3*time.Second })
	asked := time.Now()
	leader.Kill()
	last := put()
	waitBackup(t, nil, target, last)
	got, err := previewed(t, nil, target, "--at", asked.Format(time.RFC3339Nano))
	switch {
	case err != nil && strings.Contains(err.Error(), "not the time of each"):
		t.Logf("the host was too busy for the follower to look, and the restore says so: %v", err)
	case err != nil || got.Revision != want:
		t.Errorf("right before the end of the leader: revision %d, %v; want %d", got.Revision, err, want)
	}
}

// waitBackup waits until a backup has a snapshot, and all up to a revision.
func waitBackup(t *testing.T, variables []string, target string, revision int64, flags ...string) {
	t.Helper()
	testkit.Retry(t, target+" has all", func(context.Context) error {
		has, err := previewed(t, variables, target, flags...)
		if err == nil && has.Revision < revision {
			err = fmt.Errorf("it has revision %d of %d", has.Revision, revision)
		}
		return err
	})
}

func TestBackupListShowsTheOldestGenerationFirst(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: []string{"--backup=file://" + dir}})
	awaitSnapshot := func(generation string) {
		testkit.Eventually(t, "a snapshot of generation "+generation, func() bool {
			return len(testkit.Value(filepath.Glob(filepath.Join(dir, generation+"*", "snapshot-*")))(t)) > 0
		})
	}
	awaitSnapshot("000001-")
	m.Stop()
	earlier := t.TempDir()
	testkit.Must(t, os.CopyFS(earlier, os.DirFS(m.DataDir)))
	m.Restart()
	waitBackup(t, nil, "file://"+dir, putNoise(t, m, 5, 10))
	m.Stop()
	testkit.Must(t, errors.Join(os.RemoveAll(m.DataDir), os.Rename(earlier, m.DataDir))) // A rollback starts a new generation.
	m.Restart()
	awaitSnapshot("000002-")
	for _, format := range []string{"simple", "json"} {
		list := testkit.Output(t, oracle.Kvd(t).Path, "backup", "list", "file://"+dir, "-w", format) // without the warning
		if first := strings.Index(list, "000001-"); first < 0 || strings.Index(list, "000002-") < first {
			t.Errorf("want generation 1, and then generation 2:\n%s", list)
		}
	}
}
