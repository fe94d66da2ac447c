package robust

import (
	"context"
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

// backedUp is a single member with a continuous backup in a directory.
type backedUp struct {
	*oracle.Member
	t      *testing.T
	client *clientv3.Client
	dir    string
}

func startBackedUp(t *testing.T, args ...string) *backedUp {
	dir := t.TempDir()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: append(args, "--backup=file://"+dir, "--backup-verify=false")})
	awaitRevision(t, dir, "snapshot", 0)
	return &backedUp{m, t, m.Client(), dir}
}

// write sets the keys PREFIX000 and following to a value, in transactions of the given size.
func (b *backedUp) write(prefix string, keys, perTxn int, value string) int64 {
	return commitAll(b.t, b.client, keys, perTxn, func(i int) clientv3.Op { return clientv3.OpPut(fmt.Sprintf("%s%03d", prefix, i), value) })
}

func (b *backedUp) delete(prefix string) int64 {
	return testkit.Value(b.client.Delete(b.t.Context(), prefix, clientv3.WithPrefix()))(b.t).Header.Revision
}

// restore runs "kvd restore --into" and returns all of its output.
func (b *backedUp) restore(into string, args ...string) (string, error) {
	out, err := runWith(oracle.Kvd(b.t), nil, append([]string{"restore", "file://" + b.dir, "--into=" + into, "--yes"}, args...)...)
	return fmt.Sprint(string(out), err), err
}

// expect checks that exactly the given number of keys with the prefix exist, all with the value.
func (b *backedUp) expect(prefix string, keys int, value string) {
	b.t.Helper()
	kvs := testkit.Value(b.client.Get(b.t.Context(), prefix, clientv3.WithPrefix()))(b.t).Kvs
	if len(kvs) != keys {
		b.t.Fatalf("%d keys begin with %s, want %d", len(kvs), prefix, keys)
	}
	for _, kv := range kvs {
		if string(kv.Value) != value {
			b.t.Fatalf("%s is %.20q, want %.20q", kv.Key, kv.Value, value)
		}
	}
}

func TestRestoreIntoWaitsForTheBackupToCatchUp(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t)
	b.write("app/", 3, 3, "older")
	b.delete("app/000")
	awaitRevision(t, b.dir, "log", b.write("app/", 30, 30, "newest"))
	b.delete("app/") // The next upload is five seconds away.
	if out, err := b.restore(b.ClientURL, "--before=deleted app/", "--prefix=app/"); err != nil {
		t.Fatal(out)
	}
	b.expect("app/", 30, "newest")
}

func TestRestoreIntoRejectsABackupThatStaysBehind(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	b := startBackedUp(t)
	b.write("app/", 3, 3, "older")
	last := b.delete("app/")
	awaitRevision(t, b.dir, "log", last)
	stalled := filepath.Join(t.TempDir(), "copy")
	testkit.Must(t, os.CopyFS(stalled, os.DirFS(b.dir)))
	b.dir = stalled
	b.write("app/", 3, 3, "newest")
	b.delete("app/")

	out, _ := b.restore(b.ClientURL, "--before=deleted app/", "--prefix=app/")
	testkit.Contains(t, out, "Waiting for", "nothing has been changed", fmt.Sprint("add --revision ", last))
	b.expect("app/", 0, "")
	if out, err := b.restore(b.ClientURL, "--before=deleted app/", "--prefix=app/", fmt.Sprint("--revision=", last)); err != nil {
		t.Fatal(out)
	}
	b.expect("app/", 3, "older")
}

func TestRestoreIntoChecksTheQuotaFirst(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t, "--quota-backend-bytes=8000000")
	value := strings.Repeat("x", 50_000)
	b.write("app/", 100, 10, value)
	deleted := b.delete("app/")
	awaitRevision(t, b.dir, "log", deleted)
	out, _ := b.restore(b.ClientURL, "--before=deleted app/", "--prefix=app/")
	testkit.Contains(t, out, "nothing has been changed", fmt.Sprint("kvctl compaction --physical ", deleted))
	b.expect("app/", 0, "")

	testkit.Value(b.client.Compact(t.Context(), deleted, clientv3.WithCompactPhysical()))(t)
	testkit.Retry(t, "the keys fit after the compaction", func(context.Context) error {
		_, err := b.restore(b.ClientURL, "--before=deleted app/", "--prefix=app/")
		return err
	})
	b.expect("app/", 100, value)
	if alarms := testkit.Value(b.client.AlarmList(t.Context()))(t).Alarms; len(alarms) > 0 {
		t.Errorf("alarms: %v", alarms)
	}
}

func TestRestoreIntoRespectsRoleLimits(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t, "--bcrypt-cost=4")
	b.write("app/", 150, 50, "old")
	b.delete("app/")
	kvctl := func(line string) string {
		return oracle.Kvctl(t).MustRun(t, append([]string{"--endpoints", b.ClientURL, "--command-timeout=1m"}, strings.Fields(line)...)...)
	}
	for _, line := range []string{
		"user add root:pw", "user grant-role root root", "user add app:pw", "role add app", "user grant-role app app",
		"role grant-permission app readwrite app/ --prefix", "role limit app keys=100 --prefix app/", "auth enable",
	} {
		kvctl(line)
	}
	args := []string{"--before=deleted app/", "--prefix=app/"}
	out, _ := b.restore(b.ClientURL, append(args, "--user=app")...)
	testkit.Contains(t, out, "--user has no password")
	args = append(args, "--user=app:pw")
	out, _ = b.restore(b.ClientURL, args...)
	testkit.Contains(t, out, "Put back 100 keys", "the limit keys=100", "the other 50 keys")

	// At this rate, the member rejects a transaction with all remaining keys.
	kvctl("--user root:pw role limit app keys=200 --prefix app/")
	kvctl("--user root:pw role limit app writes-per-second=5")
	out, err := b.restore(b.ClientURL, args...)
	if testkit.Contains(t, out, "Put back 50 keys"); err != nil {
		t.Error(out)
	}
}

func TestRestoreIntoRejectsAProxyWithANamespace(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t)
	proxy := func(args ...string) string {
		return oracle.Start(t, oracle.Kvd(t), oracle.Options{Name: "proxy", Proxy: "on", Cluster: b.Name + "=" + b.PeerURL, Args: args}).ClientURL
	}
	etcdProxy := testkit.FreeAddress(t)
	cmd := exec.Command(oracle.Etcd(t).Path, "grpc-proxy", "start", "--endpoints="+b.Address(), "--listen-addr="+etcdProxy, "--data-dir="+t.TempDir(), "--namespace=team/")
	testkit.Must(t, cmd.Start())
	t.Cleanup(func() { _, _ = cmd.Process.Kill(), cmd.Wait() })
	b.write("team/app/", 20, 20, "old")
	deleted := b.delete("team/")
	args := []string{"--before=deleted team/app/", "--prefix=team/app/"}

	testkit.Eventually(t, "etcd's proxy is rejected", func() bool {
		out, _ := b.restore(etcdProxy, args...)
		return strings.Contains(out, "a proxy that has a namespace")
	})
	testkit.Value(b.client.Compact(t.Context(), deleted))(t)
	out, _ := b.restore(proxy("--proxy-namespace=team/"), args...)
	testkit.Contains(t, out, "a proxy that has a namespace")
	b.expect("", 0, "")
	if out, err := b.restore(proxy(), args...); err != nil {
		t.Fatal(out)
	}
	b.expect("team/app/", 20, "old")
}

func TestRestoreIntoUndoesABurstOfOverwrites(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t)
	b.write("cfg/key", 30, 1, "good")
	b.write("cfg/key", 30, 1, "bad")
	time.Sleep(4 * time.Second) // A burst ends with a pause.
	b.write("cfg/later", 1, 1, "new")
	for range 2 { // The second run must not undo the first.
		if out, err := b.restore(b.ClientURL, "--before=changed cfg/", "--prefix=cfg/", "--overwrite"); err != nil {
			t.Fatal(out)
		}
		b.expect("cfg/key", 30, "good")
		b.expect("cfg/later", 1, "new")
	}
}
