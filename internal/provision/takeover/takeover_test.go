package takeover

import (
	"bytes"
	"errors"
	"os"
	"os/user"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// addProcess adds a process to a fake procfs. root is its root directory.
func addProcess(t *testing.T, proc, pid, cgroup, root string, args ...string) {
	t.Helper()
	dir := filepath.Join(proc, pid)
	testkit.Must(t, os.MkdirAll(filepath.Join(dir, "ns"), 0o755))
	for name, target := range map[string]string{"exe": args[0] + " (deleted)", "cwd": "/work dir", "root": root, "ns/net": proc} {
		testkit.Must(t, os.Symlink(target, filepath.Join(dir, name)))
	}
	for name, content := range map[string]string{
		"cmdline": strings.Join(args, "\x00") + "\x00", "environ": "ETCD_NAME=one\x00", "cgroup": "0::" + cgroup + "\n",
		"status": "Name:\tetcd\nUid:\t104\t104\t104\t104\nGid:\t107\t107\t107\t107\nGroups:\t107 110 \n",
	} {
		testkit.Must(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o644))
	}
}

func TestOnlyAnEtcdMemberInASystemServiceIsTakenOver(t *testing.T) {
	proc := t.TempDir()
	expectError := func(unit, want string) {
		t.Helper()
		_, err := findEtcd(proc, unit)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Fatalf("got %v, want an error with %q", err, want)
		}
	}
	addProcess(t, proc, "self", "/", "/", "/usr/bin/kvd")
	addProcess(t, proc, "10", "/system.slice/proxy.service", "/", "/usr/bin/etcd", "grpc-proxy", "start")
	addProcess(t, proc, "11", "/system.slice/cron.service", "/", "/usr/bin/etcdctl", "--endpoints=x")
	expectError("", "no etcd member runs on this host")

	addProcess(t, proc, "12", "/system.slice/containerd.service", t.TempDir(), "/usr/local/bin/etcd")
	expectError("", "runs in a container")

	addProcess(t, proc, "13", "/system.slice/etcd.service", "/", "/opt/etcd-v3.5.16", "--name", "")
	p := testkit.Value(findEtcd(proc, ""))(t)
	if p.unit != "etcd.service" || p.binary != "/opt/etcd-v3.5.16" || len(p.args) != 2 || p.dir != "/work dir" || p.uid != "104" || strings.Join(p.gids, " ") != "107 107 110" {
		t.Fatalf("read %+v", p)
	}

	addProcess(t, proc, "14", "/system.slice/system-etcd.slice/etcd@events.service", "/", "/usr/bin/etcd")
	expectError("", "choose one with --unit")
	expectError("etdc", "no etcd member runs in etdc.service")
	if p := testkit.Value(findEtcd(proc, "etcd@events"))(t); p.pid != "14" {
		t.Fatalf("--unit selected process %s", p.pid)
	}
}

func TestMigrationMethodDependsOnOldestMember(t *testing.T) {
	for _, c := range []struct {
		own, cluster, other string
		offline             bool
		want                string
	}{
		{"3.5.16", "3.5.0", "3.7.5", false, ""},
		{"3.7.0-rc.1", "3.7.0", "3.7.5", false, ""},
		{"3.4.23", "3.4.0", "3.4.23", true, ""},
		{"3.5.16", "3.5.0", "3.5.16", true, ""},
		{"3.4.23", "3.4.0", "3.4.23", false, "--offline"},
		{"3.5.16", "3.4.0", "3.5.16", false, "--offline"},
		{"3.5.16", "", "3.4.23", false, "--offline"},
		{"3.3.25", "3.3.0", "3.3.25", true, "kvd snapshot restore"},
		{"3.7.5", "3.7.0", "3.7.5", true, "omit --offline"},
		{"3.8.0", "3.7.0", "3.7.5", false, "upgrade kvd"},
	} {
		err := checkVersions(peer.Versions{Server: c.own, Cluster: c.cluster}, []peer.Versions{{Server: c.other}}, c.offline)
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

// newMember creates a data directory with a WAL, which stays open.
func newMember(t *testing.T) (string, *wal.Log) {
	t.Helper()
	dir := t.TempDir()
	testkit.Must(t, os.MkdirAll(filepath.Join(dir, "member/snap"), 0o700))
	return dir, testkit.Value(wal.Create(filepath.Join(dir, "member/wal"), wal.Identity{Member: 1, Cluster: 2}, wal.Options{SegmentBytes: 1 << 20}))(t)
}

func TestDataMovesOnlyWhileUnusedAndReplacesNothing(t *testing.T) {
	from, log := newMember(t)
	to := filepath.Join(t.TempDir(), "kvd")
	if err := moveData(from, to, ""); err == nil || !vfs.Exists(filepath.Join(from, memberDir)) {
		t.Fatalf("moved a member that is in use: %v", err)
	}
	testkit.Must(t, log.Close())

	occupied, other := newMember(t)
	testkit.Must(t, other.Close())
	if err := moveData(from, occupied, ""); err == nil || !vfs.Exists(filepath.Join(from, memberDir)) {
		t.Fatalf("replaced another member: %v", err)
	}

	for range 2 { // The second call repeats an interrupted command.
		testkit.Must(t, moveData(from, to, ""))
	}
	if !wal.Exists(filepath.Join(to, "member/wal")) || vfs.Exists(filepath.Join(from, memberDir)) {
		t.Fatal("the member was not moved")
	}
	if err := moveData(from, t.TempDir(), ""); err == nil || !strings.Contains(err.Error(), "data is missing") {
		t.Fatalf("a missing member gave %v", err)
	}
}

func TestDataStaysIfAMoveWouldBreakAPath(t *testing.T) {
	dir, log := newMember(t)
	testkit.Must(t, log.Close())
	target := t.TempDir()
	c := &config.Config{Member: config.Member{DataDir: dir}}
	if !canMove(c, target) {
		t.Fatal("a plain directory cannot move")
	}
	if canMove(c, "/proc") {
		t.Error("the data can move to another file system")
	}
	if canMove(&config.Config{Member: config.Member{DataDir: dir, WALDir: filepath.Join(dir, "member/wal/")}}, target) {
		t.Error("the data can move although wal-dir is inside it")
	}
	testkit.Must(t, os.Rename(filepath.Join(dir, "member/wal"), filepath.Join(dir, "wal")))
	testkit.Must(t, os.Symlink("../wal", filepath.Join(dir, "member/wal")))
	if canMove(c, target) {
		t.Error("the data can move although the WAL is a relative link")
	}
}

func TestEveryProblemIsListed(t *testing.T) {
	err := unchanged(errors.Join(errors.New("one"), errors.Join(errors.New("two"), nil, errors.New("three"))))
	if want := "nothing was changed, because:\n  - one\n  - two\n  - three"; err.Error() != want {
		t.Fatalf("got %q", err)
	}
}

func TestProcessMustHaveTheDatabaseAndTheWALOpen(t *testing.T) {
	used, copied := newStoppedMember(t), newStoppedMember(t)
	p := process{procDir: t.TempDir()}
	testkit.Must(t, os.Mkdir(filepath.Join(p.procDir, "fd"), 0o755))
	segments := testkit.Value(filepath.Glob(filepath.Join(used.Log, "*.wal")))(t)
	testkit.Must(t, os.Symlink(used.Database, filepath.Join(p.procDir, "fd/3")))
	testkit.Must(t, os.Symlink(segments[0], filepath.Join(p.procDir, "fd/4")))
	if !p.hasOpen(used) {
		t.Error("the open files were not found")
	}
	if p.hasOpen(bootstrap.Paths{Database: copied.Database, Log: used.Log}) || p.hasOpen(bootstrap.Paths{Database: used.Database, Log: copied.Log}) {
		t.Error("a copy was taken for the open data")
	}
}

func newStoppedMember(t *testing.T) bootstrap.Paths {
	t.Helper()
	dir, log := newMember(t)
	testkit.Must(t, log.Close())
	paths := (&bootstrap.Options{DataDir: dir}).Paths()
	testkit.Must(t, os.WriteFile(paths.Database, nil, 0o600))
	return paths
}

func appendEntry(t *testing.T, log *wal.Log, index uint64) {
	t.Helper()
	term := uint64(2)
	entry := &raftpb.Entry{Index: &index, Term: &term, Data: []byte("entry")}
	testkit.Must(t, log.Append(&raftpb.HardState{Term: &term, Commit: &index}, []*raftpb.Entry{entry}, true))
}

func TestCopyOfAWALInUseMatchesAnOlderDatabase(t *testing.T) {
	dir, log := newMember(t)
	for index := uint64(1); index <= 6; index++ {
		appendEntry(t, log, index)
		if index == 2 || index == 5 {
			testkit.Must(t, log.MarkSnapshot(wal.Snapshot{Index: index, Term: 2, ConfState: &raftpb.ConfState{Voters: []uint64{1}}}))
		}
	}
	testkit.Must(t, log.Close())
	dir = filepath.Join(dir, "member/wal")
	expect := func(applied, start, last uint64) {
		t.Helper()
		testkit.Must(t, trimWAL(dir, applied))
		if h := testkit.Value(wal.Check(dir, wal.Options{}))(t); h.Start.Index != start || h.Last != last || h.Torn != "" {
			t.Fatalf("the WAL has the entries after %d up to %d (%s), want %d and %d", h.Start.Index, h.Last, h.Torn, start, last)
		}
	}
	expect(5, 5, 6)

	segment := testkit.Value(filepath.Glob(filepath.Join(dir, "*.wal")))(t)[0]
	content := testkit.Value(os.ReadFile(segment))(t)
	content[bytes.LastIndex(content, []byte("entry"))] = 0
	testkit.Must(t, os.WriteFile(segment, content, 0o600))
	expect(5, 5, 5)
	expect(3, 2, 5)
}

func TestPlanNamesTheRequestsThatNowNeedALogin(t *testing.T) {
	for version, want := range map[string]bool{
		"3.4.23": true, "3.4.42": false, "3.5.27": true, "3.5.28": false, "3.6.8": true, "3.6.9": false, "3.7.5": false,
	} {
		for _, authEnabled := range []bool{true, false} {
			p := &plan{record: &record{EtcdVersion: version}, versions: []peer.Versions{{Server: version}}}
			p.noteClientChanges(authEnabled)
			if got := strings.Contains(strings.Join(p.notes, "\n"), "use_proxies"); got != (want && authEnabled) {
				t.Errorf("etcd %s, authentication %t: the notes are %q", version, authEnabled, p.notes)
			}
		}
	}
}

func TestRestoreReplacesASeparateWALAndKeepsTheOldFiles(t *testing.T) {
	restored, old := newStoppedMember(t), newStoppedMember(t)
	testkit.Must(t, os.WriteFile(restored.Database, []byte("restored"), 0o600))
	to := (&bootstrap.Options{DataDir: old.Data, WALDir: filepath.Join(t.TempDir(), "wal")}).Paths()
	testkit.Must(t, os.Rename(old.Log, to.Log))
	testkit.Must(t, os.Mkdir(to.Own, 0o700))
	database := func() string { return string(testkit.Value(os.ReadFile(to.Database))(t)) }

	err := replaceInPlace(restored.Data, to, "never", func() error { return errors.New("kvd does not stop") })
	if err == nil || database() != "" || !wal.Exists(to.Log) {
		t.Fatalf("the files of a running member were replaced: %v", err)
	}
	for _, aside := range []string{"first", "repeated"} {
		testkit.Must(t, replaceInPlace(restored.Data, to, aside, func() error { return nil }))
		if database() != "restored" || !wal.Exists(to.Log) || vfs.Exists(to.Own) {
			t.Fatal("the member was not replaced")
		}
		if !wal.Exists(filepath.Join(to.Log, aside)) || !vfs.Exists(filepath.Join(to.Snap, aside, "db")) {
			t.Fatal("the old files were not kept")
		}
	}
}

func TestTakeoverActsOnlyOnWhatHoldsAfterThePrompt(t *testing.T) {
	const harmless = "a note no longer applies"
	for name, change := range map[string]func(*plan){
		harmless:                  func(p *plan) { p.notes = nil },
		"a member fails":          func(p *plan) { p.problems = errors.New("down") },
		"a member is added":       func(p *plan) { p.record = &record{Members: []member.Member{{ID: 2}}} },
		"etcd has other settings": func(p *plan) { p.record = &record{EtcdConfig: "name = 'other'"} },
		"the quota fills":         func(p *plan) { p.databaseBytes = p.config.Store.QuotaBytes },
	} {
		p := &plan{record: &record{}, config: servingMember(t).etcd, notes: []string{"a note"}}
		p.service.account.User = &user.User{}
		steps := command{Console: slowOperator(func() { change(p) })}.takeoverSteps()
		if got := acts(t.Context(), steps, func() *plan { return p }); got != (name == harmless) {
			t.Errorf("%s, and the takeover acts: %t", name, got)
		}
	}
}
