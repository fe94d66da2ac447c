package robust

import (
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// commitAll applies operations, so many in a transaction, and returns the last revision.
func commitAll(t *testing.T, c *clientv3.Client, total, each int, op func(i int) clientv3.Op) (revision int64) {
	t.Helper()
	for i := 0; i < total; {
		var ops []clientv3.Op
		for ; i < total && len(ops) < each; i++ {
			ops = append(ops, op(i))
		}
		answer := testkit.Value(c.Txn(t.Context()).Then(ops...).Commit())(t)
		revision = answer.Header.Revision
	}
	return revision
}

// awaitRevision waits until a backup in a directory has a part that ends at a revision.
func awaitRevision(t *testing.T, dir, kind string, revision int64) {
	t.Helper()
	testkit.Eventually(t, fmt.Sprintf("the backup has a %s of revision %d", kind, revision), func() bool {
		found, _ := filepath.Glob(fmt.Sprintf("%s/*/%s-*-r%d-*", dir, kind, revision))
		return len(found) > 0
	})
}

// The restore uses TLS and stays within etcd's request limits.
func TestKeysAreRestoredIntoEtcd(t *testing.T) {
	t.Parallel()
	kvd, dir := oracle.Kvd(t), t.TempDir()
	plain, secure := "http://"+testkit.FreeAddress(t), "https://"+testkit.FreeAddress(t)
	m := oracle.Start(t, oracle.Etcd(t), oracle.Options{ClientURL: plain, Args: append([]string{
		"--listen-client-urls=" + plain + "," + secure, "--auto-tls", "--max-txn-ops=50", "--max-request-bytes=200000",
	}, quick...)})
	client := m.Client()
	var leases [2]clientv3.LeaseID
	for i := range leases {
		granted := testkit.Value(client.Grant(t.Context(), 900))(t)
		leases[i] = granted.ID
	}
	filled := commitAll(t, client, 200, 5, func(i int) clientv3.Op {
		return clientv3.OpPut(fmt.Sprintf("app/%03d", i), strings.Repeat("x", i*i/2), clientv3.WithLease(leases[min(i, 1)]))
	})
	startBackup(t, kvd, "file://"+dir, m, "200ms")
	awaitRevision(t, dir, "snapshot", filled)
	awaitRevision(t, dir, "log", commitAll(t, client, 1, 1, func(int) clientv3.Op { return clientv3.OpDelete("app/", clientv3.WithPrefix()) }))
	testkit.Value(client.Revoke(t.Context(), leases[0]))(t)
	args := []string{"restore", "file://" + dir, "--before=deleted app/", "--prefix=app/", "--into=" + secure, "--yes"}
	if _, err := runWith(kvd, nil, args...); err == nil || !strings.Contains(err.Error(), "certificate") || !strings.Contains(err.Error(), "--cacert") {
		t.Errorf("without the CA: %v", err)
	}
	args = append(args, "--cacert="+filepath.Join(m.DataDir, "fixtures", "client", "cert.pem"))
	if out, err := runWith(kvd, nil, args...); err != nil || !strings.Contains(string(out), "Put back 199 keys") || !strings.Contains(string(out), "1 whose lease has ended") {
		t.Errorf("%v\n%s", err, out)
	}
	if out, err := runWith(kvd, nil, append(args, "--regrant-leases")...); err != nil || !strings.Contains(string(out), "Put back 1 key") {
		t.Errorf("%v\n%s", err, out)
	}
	now, err := client.Get(t.Context(), "app/", clientv3.WithPrefix())
	if err != nil || now.Count != 200 {
		t.Fatalf("%v, %v", now, err)
	}
	for i, kv := range now.Kvs {
		if len(kv.Value) != i*i/2 || kv.Lease != int64(leases[min(i, 1)]) {
			t.Errorf("%s has %d bytes and lease %x", kv.Key, len(kv.Value), kv.Lease)
		}
	}
}

// TestTimeToRestoreKeys measures how long it takes to restore 3,000 deleted keys, and to run
// "kvctl get --backup". The backup has KVD_RESTORE_MIB of incompressible values. The test needs an idle machine.
func TestTimeToRestoreKeys(t *testing.T) {
	const valueBytes, deleted = 10 << 10, 3000
	keys := testkit.Number(t, "KVD_RESTORE_MIB", 0) << 20 / valueBytes
	if keys < deleted {
		testkit.SkipExpected(t, "make ci SUITE=load/restore-time runs it")
	}
	kvd, dir := oracle.Kvd(t), t.TempDir()
	m := oracle.Start(t, kvd, oracle.Options{Args: []string{"--backup=file://" + dir, "--backup-verify=false", "--quota-backend-bytes=8589934592"}})
	client := m.Client()
	awaitRevision(t, dir, "snapshot", 0) // it has no row
	value := make([]byte, valueBytes)
	filled := commitAll(t, client, keys, 50, func(i int) clientv3.Op {
		rand.Read(value)
		if i%(keys/deleted) == 0 && i/(keys/deleted) < deleted {
			return clientv3.OpPut(fmt.Sprintf("/registry/secrets/%d", i), string(value))
		}
		return clientv3.OpPut(fmt.Sprintf("/registry/pods/%d", i), string(value))
	})
	awaitRevision(t, dir, "log", filled)
	accident := commitAll(t, client, 1, 1, func(int) clientv3.Op { return clientv3.OpDelete("/registry/secrets/", clientv3.WithPrefix()) })
	testkit.Value(client.Compact(t.Context(), accident, clientv3.WithCompactPhysical()))(t) // as Kubernetes does
	awaitRevision(t, dir, "log", commitAll(t, client, 1, 1, func(int) clientv3.Op { return clientv3.OpPut("later", "x") }))
	testkit.Eventually(t, "no snapshot is in progress", func() bool {
		writing, _ := filepath.Glob(dir + "/*/.writing-*")
		return len(writing) == 0
	})
	snapshots, _ := filepath.Glob(dir + "/*/snapshot-*")
	for _, path := range snapshots {
		if info, err := os.Stat(path); err == nil {
			t.Logf("%s has %d MiB", filepath.Base(path), info.Size()>>20)
		}
	}
	measure := func(what string, limit time.Duration, want string, program oracle.Binary, args ...string) {
		cmd := exec.CommandContext(t.Context(), program.Path, args...)
		cmd.Env = oracle.Environment()
		begun := time.Now()
		out, err := cmd.CombinedOutput()
		took := time.Since(begun)
		t.Logf("%s: %v, %v of processor time", what, took.Round(time.Millisecond), (cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()).Round(time.Millisecond))
		if err != nil || !strings.Contains(string(out), want) || took > limit {
			t.Errorf("%s: %v; want %q within %v\n%s", what, err, want, limit, out)
		}
	}
	measure("putting the keys back", 20*time.Second, "Put back 3000 keys", kvd,
		"restore", "file://"+dir, "--before=deleted /registry/secrets/", "--prefix=/registry/secrets/", "--into="+m.ClientURL, "--yes")
	measure("a get", 20*time.Second, "secrets/0", oracle.Kvctl(t),
		"get", "/registry/secrets/0", "--keys-only", "--backup=file://"+dir, fmt.Sprint("--at=", filled))
}
