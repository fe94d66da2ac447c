package formats_test

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The member was killed just after its last deletion, which is therefore only in the WAL. The alarm is the learner's,
// because a member with free space disarms its own.
func TestFirstDataDirectoryOpensWhole(t *testing.T) {
	t.Parallel()
	want := workload()
	want.history += `DELETE "app/a" = "", create 0, mod 13, version 0, lease 0` + "\n"
	_, want.keys, _ = strings.Cut(want.keys, "\n")
	want.alarms = "NOSPACE on 80b01e0f9e10cbea\n"

	m := start(t, unpack(t, "0.1.0-dev/member.tar.gz"))
	m.WaitLog("read the database revision=12 ")
	check(t, m, want)
	compare(t, "members", members(t, asRoot(t, m)), `cluster cf7ca98e410f9052
member 80b01e0f9e10cbea "" at [unix://two:2380], learner true
member db8e890f1e9ea027 "one" at [unix://one:2380], learner false
`)
}

// storedMembers returns what the database in dir/data knows about the membership, which is more than any API lists.
func storedMembers(t *testing.T, dir string) member.View {
	t.Helper()
	database := testkit.Value(store.Open(pathsIn(filepath.Join(dir, "data")).Database, store.Options{}))(t)
	defer database.Close()
	reader := testkit.Value(database.Read())(t)
	defer reader.Close()
	return testkit.Value(member.Load(reader))(t).View()
}

func TestFirstDatabaseKeepsItsRemovedMember(t *testing.T) {
	t.Parallel()
	equal(t, storedMembers(t, unpack(t, "0.1.0-dev/member.tar.gz")).RemovedIDs(), []member.ID{0x1a7863e6f9295e86})
}

func TestFirstBootstrapTimeIsKept(t *testing.T) {
	t.Parallel()
	dir := unpack(t, "2.0.0-dev/member.tar.gz")
	start(t, dir).Stop()
	equal(t, storedMembers(t, dir).BootstrapTime().Format(time.RFC3339), "2027-01-05T15:10:47Z")
}

// restoreInto returns the flags with which a restore creates the member that start expects.
func restoreInto(dir string) []string {
	return []string{
		"--data-dir=" + filepath.Join(dir, "data"), "--name=one",
		"--initial-cluster=one=unix://one:2380", "--initial-advertise-peer-urls=unix://one:2380",
	}
}

func TestFirstSnapshotIsRestoredWhole(t *testing.T) {
	t.Parallel()
	snapshot, dir := filepath.Join(unpack(t, "0.1.0-dev/member.tar.gz"), "snapshot.db"), t.TempDir()
	oracle.Kvd(t).MustRun(t, append([]string{"snapshot", "restore", snapshot, "--bump-revision=0"}, restoreInto(dir)...)...)
	check(t, start(t, dir), workload())
}

func TestFirstBackupsAreRestoredWhole(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"plain", "encrypted"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := unpack(t, "1.4.0/backups.tar.gz")
			args := append([]string{"restore", "file://" + filepath.Join(dir, name), "--bump-revision=0"}, restoreInto(dir)...)
			if name == "encrypted" {
				args = append(args, "--backup-key-file="+filepath.Join(dir, "backup.key"))
			}
			oracle.Kvd(t).MustRun(t, args...)
			check(t, start(t, dir), workload())
		})
	}
}

func TestFirstBackupOfASuccessorIsRestored(t *testing.T) {
	t.Parallel()
	target := "file://" + filepath.Join(unpack(t, "2.0.0-dev/backup.tar.gz"), "successor")
	testkit.Contains(t, oracle.Kvd(t).MustRun(t, "backup", "list", target), "3dbae8287cf836c4") // the successor
	for revision, want := range map[string]string{"2": "before", "3192700466396": "after"} {
		testkit.Contains(t, oracle.Kvctl(t).MustRun(t, "get", "key", "--backup", target, "--at", revision), "key\n"+want)
	}
}

func TestFirstBackupWithABootstrapTimeIsRead(t *testing.T) {
	t.Parallel()
	url := "file://" + filepath.Join(unpack(t, "2.0.0-dev/bootstrapped.tar.gz"), "bootstrapped")
	at := testkit.Value(target.Parse(url))(t)
	id := testkit.Value(backup.ReadIdentity(t.Context(), at))(t)
	header := testkit.Value(backup.PeekNewest(t.Context(), at, nil))(t)
	for _, got := range []time.Time{id.Bootstrapped, header.Bootstrapped} {
		equal(t, got.Format(time.RFC3339), "2027-01-08T10:14:35Z")
	}
	testkit.Contains(t, oracle.Kvctl(t).MustRun(t, "get", "key", "--backup", url), "key\nvalue")
}

func TestFirstSuccessorKnowsItsPredecessorAndTheWritesLeftBehind(t *testing.T) {
	t.Parallel()
	dir := unpack(t, "2.0.0-dev/successor.tar.gz")
	if !storedMembers(t, dir).Succeeds(748588408688067793) {
		t.Error("the cluster does not know that it has replaced another")
	}
	m := start(t, dir)
	got := testkit.Value(m.Client().Get(t.Context(), "key"))(t)
	equal(t, fmt.Sprintf("%s at %d", got.Kvs[0].Value, got.Header.Revision), "kept at 3192821007865")
	testkit.Contains(t, oracle.Kvctl(t).MustRun(t, "--endpoints="+m.ClientURL, "status"),
		`the former member two (d9680fd676abc16b) at "unix://two:2380" has writes that this cluster lacks`)
}

func TestFirstRoleLimitsAreKeptAndEnforced(t *testing.T) {
	t.Parallel()
	var rows strings.Builder
	for _, limit := range []string{
		"bytes=1048576:app/", "connections=20:", "keys=3:app/", "leases=7:", "watches=30:", "writes-per-second=500:",
	} {
		fmt.Fprintf(&rows, "  100 %q to \"\"\n", "kvd-limit:"+limit)
	}
	want := workload()
	want.users = strings.Replace(want.users, "role root\n", rows.String()+"role root\n", 1)

	m := start(t, unpack(t, "1.7.2/member.tar.gz"))
	check(t, m, want)
	testkit.Contains(t, oracle.Kvctl(t).MustRun(t, "--endpoints="+m.ClientURL, "--user=root:secret", "role", "get", "app", "-w", "json"),
		`"limits":[{"kind":"bytes","value":1048576,"prefix":"app/"},{"kind":"connections","value":20},`+
			`{"kind":"keys","value":3,"prefix":"app/"},{"kind":"leases","value":7},{"kind":"watches","value":30},`+
			`{"kind":"writes-per-second","value":500}]`)

	alice := login(t, m, "alice", "wonder")
	testkit.Value(alice.Put(t.Context(), "app/third", ""))(t)
	_, err := alice.Put(t.Context(), "app/fourth", "")
	testkit.Contains(t, fmt.Sprint(err), `the limit keys=3 below "app/" of role "app" is reached`)
}

func TestFirstExportIsImportedWhole(t *testing.T) {
	t.Parallel()
	m := start(t, t.TempDir())
	export := testkit.Value(filepath.Abs(filepath.Join(fixtures, "1.11.3/export.jsonl")))(t)
	oracle.Kvctl(t).MustRun(t, "--endpoints="+m.ClientURL, "import", export)

	// An import chooses new revisions and lease IDs.
	c := m.Client()
	var got strings.Builder
	for _, kv := range testkit.Value(c.Get(t.Context(), "", clientv3.WithPrefix()))(t).Kvs {
		fmt.Fprintf(&got, "%q = %q\n", kv.Key, kv.Value)
	}
	compare(t, "keys", got.String(), `"app/a" = "2"
"app/b" = "3"
"bin\xff\x00" = "\x00\xff\n\x80"
"compacted" = "new"
"empty" = ""
"leased" = "held"
"leased2" = "ü \"quoted\"\nline"
`)
	_, afterID, _ := strings.Cut(leases(t, c), ": ")
	compare(t, "leases", afterID, `TTL 999999996, keys ["leased" "leased2"]`+"\n")
}
