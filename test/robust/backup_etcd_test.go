package robust

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/bbolt"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// startBackup runs "kvd backup run" for a cluster until end kills it.
func startBackup(t *testing.T, kvd oracle.Binary, target string, m *oracle.Member, interval string) (end func()) {
	t.Helper()
	var log strings.Builder
	run := exec.Command(kvd.Path, "backup", "run", target, "--endpoints="+m.ClientURL, "--interval="+interval)
	run.Env = oracle.Environment()
	run.Stderr = &log
	testkit.Must(t, run.Start())
	ended := false
	end = func() {
		if !ended {
			ended = true
			run.Process.Kill() // it may have ended
			run.Wait()         // it was killed
			if t.Failed() {
				t.Logf("kvd backup run wrote:\n%s", &log)
			}
		}
	}
	t.Cleanup(end)
	return end
}

// TestBackupRunBacksUpAnEtcdCluster kills "kvd backup run" while etcd takes writes, and restarts it. The
// revisions that it has seen are restored with the hash that etcd reported, and it reports the gap between
// its two runs.
func TestBackupRunBacksUpAnEtcdCluster(t *testing.T) {
	t.Parallel()
	kvd, target := oracle.Kvd(t), "file://"+t.TempDir()
	m := oracle.Start(t, oracle.Etcd(t), oracle.Options{Args: quick})
	client := m.Client()
	w := &backupWriter{random: rand.New(rand.NewPCG(testkit.SeedFrom(t, "KVD_ROBUST_SEED"), 2)), answers: map[int64]keyHash{}, keeps: true}
	write := func(times int) (from, to int64) {
		from = w.newest
		for range times {
			w.write(t.Context(), client)
		}
		return from, w.newest
	}
	write(30)
	var seen [][2]int64
	for range 2 {
		end := startBackup(t, kvd, target, m, "200ms")
		waitBackup(t, nil, target, w.newest)
		from, to := write(60)
		waitBackup(t, nil, target, to)
		end()
		seen = append(seen, [2]int64{from, to})
		write(20)
	}
	tried := 0
	for revision, want := range w.answers {
		for _, s := range seen {
			if revision > s[0] && revision <= s[1] && tried < 8 {
				tried++
				if got := restoreAt(t, nil, target, revision); got != want {
					t.Errorf("revision %d: %+v, etcd answered %+v", revision, got, want)
				}
			}
		}
	}
	if tried < 4 {
		t.Errorf("only %d points in time", tried)
	}
	lost := seen[0][1] + 1
	if out, err := runWith(kvd, nil, "restore", target, "--revision", "999999", "--preview"); err == nil {
		t.Errorf("a revision that never was: %s", out)
	}
	if out, err := runWith(kvd, nil, "restore", target, "--preview", "--revision", fmt.Sprint(lost)); err == nil || !strings.Contains(err.Error(), "does not cover that point in time") {
		t.Errorf("revision %d, which the backup has not seen: %s, %v", lost, out, err)
	}
	defer startBackup(t, kvd, target, m, "50ms")()
	checkCompactionAndUserAreBackedUp(t, kvd, target, client, w)
}

// checkCompactionAndUserAreBackedUp compacts the cluster and makes a user, and waits until the backup has both.
func checkCompactionAndUserAreBackedUp(t *testing.T, kvd oracle.Binary, target string, client *clientv3.Client, w *backupWriter) {
	last, err := client.Put(t.Context(), "last", "") // before it, calls may have been given up that were done
	testkit.Must(t, err)
	w.newest = last.Header.Revision
	waitBackup(t, nil, target, w.newest)
	testkit.Value(client.Compact(t.Context(), w.newest-5))(t)
	answer := testkit.Value(client.HashKV(t.Context(), client.Endpoints()[0], w.newest))(t)
	testkit.Eventually(t, "the backup is compacted", func() bool {
		return restoreAt(t, nil, target, 0) == keyHash{answer.Hash, answer.CompactRevision}
	})
	testkit.Value(client.UserAdd(t.Context(), "alice", "secret"))(t)
	testkit.Eventually(t, "the backup has the user", func() bool {
		dir := filepath.Join(t.TempDir(), "restored")
		testkit.Value(runWith(kvd, nil, "restore", target, "--data-dir", dir))(t)
		db, err := bbolt.Open(filepath.Join(dir, "member", "snap", "db"), 0o600, &bbolt.Options{ReadOnly: true})
		testkit.Must(t, err)
		defer db.Close()
		found := false
		err = db.View(func(tx *bbolt.Tx) error {
			found = tx.Bucket([]byte("authUsers")).Get([]byte("alice")) != nil
			return nil
		})
		return err == nil && found
	})
}

// The first run sees the loss, and the second starts after it.
func TestBackupRunDoesNotBackUpAnEmptiedCluster(t *testing.T) {
	t.Parallel()
	target := "file://" + t.TempDir()
	m := oracle.Start(t, oracle.Etcd(t), oracle.Options{Args: quick})
	start := func() (wantExit func()) {
		ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
		t.Cleanup(cancel)
		var log strings.Builder
		run := exec.CommandContext(ctx, oracle.Kvd(t).Path, "backup", "run", target, "--endpoints="+m.ClientURL, "--interval=200ms")
		run.Env, run.Stderr = oracle.Environment(), &log
		testkit.Must(t, run.Start())
		return func() {
			if run.Wait() == nil {
				t.Error("the command has succeeded")
			}
			testkit.Contains(t, log.String(), "the cluster has lost its data or was rolled back")
		}
	}
	wantExit := start()
	revision := putNoise(t, m, 10, 10)
	waitBackup(t, nil, target, revision)
	m.Kill()
	testkit.Must(t, os.RemoveAll(m.DataDir))
	m.Restart()
	wantExit()
	start()()
	if got := testkit.Value(previewed(t, nil, target))(t); got.Revision != revision {
		t.Errorf("the backup ends at revision %d, want %d", got.Revision, revision)
	}
}
