package wal

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/internal/testkit/memfs"
)

const crashDir = "/member/wal"

// model is the expected content of a log.
type model struct {
	compacted Snapshot // entries follow it
	entries   []*raftpb.Entry
	start     Snapshot // newest snapshot record
	state     State
	synced    State // newest state that must survive a crash
}

func (w model) lastIndex() uint64 { return w.compacted.Index + uint64(len(w.entries)) }

func (w model) after(index uint64) []*raftpb.Entry {
	if index < w.compacted.Index || index > w.lastIndex() {
		return nil
	}
	return w.entries[index-w.compacted.Index:]
}

func (w model) termAt(index uint64) uint64 {
	if index == w.compacted.Index {
		return w.compacted.Term
	}
	return w.entries[index-w.compacted.Index-1].GetTerm()
}

// call is one call of a method of Log, with the expected content afterwards.
type call struct {
	name     string
	do       func(l *Log) error
	after    model
	entries  []*raftpb.Entry // the entries passed to Append
	opsAfter int             // number of file system operations when the call returned
}

// randomCalls returns random calls as an appender would make them over some terms.
func randomCalls(rng *rand.Rand, steps int) (calls []call) {
	w := model{}
	w.state.Term = 1
	for range steps {
		c := call{}
		switch pick := rng.IntN(20); {
		case pick == 0 && w.lastIndex() > w.start.Index: // disk snapshot
			at := w.start.Index + 1 + rng.Uint64N(w.lastIndex()-w.start.Index)
			s := Snapshot{at, w.termAt(at), testConf}
			c.name, c.do = fmt.Sprintf("snapshot %d", at), func(l *Log) error { return l.MarkSnapshot(s) }
			w.start = s
			w.state.Commit = max(w.state.Commit, at)
			w.synced = w.state
		case pick == 1: // a snapshot from the leader
			w.state.Term++
			s := Snapshot{w.state.Commit + 1 + rng.Uint64N(30), w.state.Term, testConf}
			w.state.Commit = s.Index
			hs := w.state.message()
			c.name, c.do = fmt.Sprintf("reset %d", s.Index), func(l *Log) error { return l.Reset(s, hs) }
			w.compacted, w.entries, w.start, w.synced = s, nil, s, w.state
		case pick == 2:
			c.name, c.do = "purge", func(l *Log) error { return l.Purge(2) }
		case pick == 3 && w.state.Commit > 0: // memory only
			at := w.state.Commit
			c.name, c.do = fmt.Sprintf("compact %d", at), func(l *Log) error { return l.Compact(at) }
		case pick < 8 && w.state.Commit < w.lastIndex(): // only the commit index changes
			w.state.Commit += 1 + rng.Uint64N(w.lastIndex()-w.state.Commit)
			hs := w.state.message()
			c.name, c.do = fmt.Sprintf("commit %d", w.state.Commit), func(l *Log) error { return l.Append(hs, nil, false) }
		default:
			first := w.lastIndex() + 1
			if rng.IntN(6) == 0 { // A new leader replaces the uncommitted entries.
				w.state.Term++
				w.state.Vote = rng.Uint64N(3)
				first = w.state.Commit + 1 + rng.Uint64N(w.lastIndex()-w.state.Commit+1)
			}
			for i := range 1 + rng.Uint64N(6) {
				c.entries = append(c.entries, entry(w.state.Term, first+i, randomData(rng)))
			}
			if rng.IntN(2) == 0 {
				w.state.Commit += rng.Uint64N(w.lastIndex() - w.state.Commit + 1)
				w.state.Commit = min(w.state.Commit, first-1)
			}
			hs, entries := w.state.message(), c.entries
			c.name = fmt.Sprintf("append %s commit %d", describe(entries), w.state.Commit)
			c.do = func(l *Log) error { return l.Append(hs, entries, true) }
			w.entries = append(slices.Clip(w.entries[:first-w.compacted.Index-1]), c.entries...)
			w.synced = w.state
		}
		c.after = w
		calls = append(calls, c)
	}
	return calls
}

// randomData returns the data of an entry. Some are several sectors long, and some contain only
// zeros, which look like lost sectors.
func randomData(rng *rand.Rand) string {
	n := rng.IntN(60)
	if rng.IntN(4) == 0 {
		n = rng.IntN(3000)
	}
	if rng.IntN(4) == 0 {
		return strings.Repeat("\x00", n)
	}
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(rng.Uint32())
	}
	return string(b)
}

// waitForPreallocation makes the order of file system operations repeatable.
func (l *Log) waitForPreallocation() *Log {
	if l.nextFile != nil {
		<-l.nextFile.done
	}
	return l
}

func newDisk(t *testing.T) (*memfs.Mem, Options) {
	m, o := inMemory(4096)
	testkit.Must(t, errors.Join(m.Mkdir("/member", 0o700), m.SyncDir("/")))
	return m, o
}

// runCalls runs calls, with Create before and Close after them, until one fails. It sets
// opsAfter of each call.
func runCalls(t *testing.T, m *memfs.Mem, o Options, calls []call) ([]call, error) {
	t.Helper()
	created := call{name: "create"}
	created.after.state, created.after.synced = State{}, State{}
	l, err := Create(crashDir, testID, o)
	if err != nil {
		return nil, err
	}
	created.opsAfter = m.Ops()
	l.waitForPreallocation()
	done := []call{created}
	closing := call{name: "close", do: (*Log).Close, after: calls[len(calls)-1].after}
	for _, c := range append(slices.Clip(calls), closing) {
		if err := c.do(l); err != nil {
			return append(done, c), errors.Join(err, l.Close())
		}
		c.opsAfter = m.Ops()
		l.waitForPreallocation()
		done = append(done, c)
	}
	return done, nil
}

// openAfterCrash opens a log and checks its content. The crash has interrupted the call
// pending, which may be nil.
func openAfterCrash(disk *memfs.Mem, acknowledged model, pending *call) (*Log, error) {
	l, err := Open(crashDir, Options{Files: disk, SegmentBytes: 4096})
	if err != nil {
		return nil, err
	}
	l.waitForPreallocation()
	if err := checkContent(l, acknowledged, pending); err != nil {
		return l, err
	}
	return l, nil
}

func checkContent(l *Log, acknowledged model, pending *call) error {
	next := acknowledged
	if pending != nil {
		next = pending.after
	}
	hs, _, _ := l.InitialState()
	state := parseHardState(hs)
	if voted := (State{state.Term, state.Vote, 0}); voted != (State{acknowledged.synced.Term, acknowledged.synced.Vote, 0}) &&
		voted != (State{next.state.Term, next.state.Vote, 0}) {
		return fmt.Errorf("state %+v, acknowledged %+v, under way %+v", state, acknowledged.synced, next.state)
	}
	if state.Commit < acknowledged.synced.Commit || state.Commit > next.state.Commit {
		return fmt.Errorf("commit %d, synced %d, under way %d", state.Commit, acknowledged.synced.Commit, next.state.Commit)
	}
	start := l.Start()
	if start.Index != acknowledged.start.Index && start.Index != next.start.Index {
		return fmt.Errorf("starts at %d, not at %d or %d", start.Index, acknowledged.start.Index, next.start.Index)
	}
	last, _ := l.LastIndex()
	got, err := l.Entries(start.Index+1, last+1, 1<<62)
	if last == start.Index {
		got, err = nil, nil
	}
	if err != nil {
		return err
	}
	var allowed [][]*raftpb.Entry
	if start.Index == acknowledged.start.Index {
		allowed = append(allowed, acknowledged.after(start.Index))
		if pending != nil && len(pending.entries) > 0 { // A prefix of the batch may have survived.
			keep := acknowledged.after(start.Index)[:pending.entries[0].GetIndex()-start.Index-1]
			for n := range pending.entries {
				allowed = append(allowed, append(slices.Clip(keep), pending.entries[:n+1]...))
			}
		}
	}
	if start.Index == next.start.Index {
		allowed = append(allowed, next.after(start.Index))
	}
	for _, entries := range allowed {
		if sameEntries(got, entries) {
			return nil
		}
	}
	return fmt.Errorf("entries after %d are %s, not %s or some of what was under way", start.Index, describe(got), describe(allowed[0]))
}

// checkAppend checks that a log can be appended to and opened again.
func checkAppend(l *Log, disk *memfs.Mem) error {
	last, _ := l.LastIndex()
	hs, _, _ := l.InitialState()
	e := entry(hs.GetTerm()+1, last+1, "after the crash")
	if err := l.Append(hardState(hs.GetTerm()+1, 1, hs.GetCommit()), []*raftpb.Entry{e}, true); err != nil {
		return err
	}
	if err := l.Close(); err != nil {
		return err
	}
	again, err := Open(crashDir, Options{Files: disk, SegmentBytes: 4096})
	if err != nil {
		return err
	}
	defer again.Close()
	got, err := again.Entries(last+1, last+2, 0)
	if err != nil {
		return err
	}
	if !proto.Equal(got[0], e) {
		return fmt.Errorf("entry %d came back as %v", last+1, got[0])
	}
	return nil
}

// seeds returns n seeds that are the same in every run. KVD_TEST_SEED selects a single seed, and
// KVD_TEST_SEEDS a number of random seeds.
func seeds(t *testing.T, n int) (list []uint64) {
	if s := os.Getenv("KVD_TEST_SEED"); s != "" {
		seed := testkit.Value(strconv.ParseUint(s, 10, 64))(t)
		return []uint64{seed}
	}
	if s := os.Getenv("KVD_TEST_SEEDS"); s != "" {
		n := testkit.Value(strconv.Atoi(s))(t)
		for range n {
			list = append(list, rand.Uint64())
		}
		return list
	}
	first := testkit.FirstSeed()
	for i := range n {
		list = append(list, first+uint64(i))
	}
	return list
}

// TestOpenAfterEveryCrash cuts the power after each operation of the file system. Writes that
// were not synced are lost, kept or torn. All acknowledged entries must survive.
func TestOpenAfterEveryCrash(t *testing.T) {
	testkit.Slow(t)
	repairs := 0
	for _, seed := range seeds(t, 4) {
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) {
			rng := rand.New(rand.NewPCG(seed, 1))
			m, o := newDisk(t)
			if seed%2 == 0 { // The log's directory already exists, as a mount point would.
				testkit.Must(t, errors.Join(m.Mkdir(crashDir, 0o700), m.SyncDir(filepath.Dir(crashDir)), m.Mkdir(crashDir+"/lost+found", 0o700)))
			}
			begin := m.Ops()
			calls := testkit.Value(runCalls(t, m, o, randomCalls(rng, 60)))(t)
			for n := begin; n <= m.Ops(); n++ {
				for _, s := range []memfs.CrashMode{memfs.Lost, memfs.Kept, memfs.Torn, memfs.Torn, memfs.Torn} {
					repaired, err := crashAt(m, calls, n, s, rng)
					if err != nil {
						t.Fatalf("crash after %d operations, %v, unsynced writes %v: %v", n, m.Journal()[n-1:n],
							[]string{"lost", "kept", "torn"}[s], err)
					}
					if repaired {
						repairs++
					}
				}
			}
		})
	}
	if repairs == 0 {
		t.Error("no crash has left a torn record, so the test is useless")
	}
}

// crashAt crashes the disk after n operations, opens the log, and appends to it.
func crashAt(m *memfs.Mem, calls []call, n int, s memfs.CrashMode, rng *rand.Rand) (repaired bool, err error) {
	disk := m.Crash(n, s, rng)
	at := slices.IndexFunc(calls, func(c call) bool { return c.opsAfter > n }) // the interrupted call
	if at == 0 {
		if !exists(disk, crashDir) {
			l, err := Create(crashDir, testID, Options{Files: disk, SegmentBytes: 4096})
			if err != nil {
				return false, fmt.Errorf("create again: %w", err)
			}
			return false, checkAppend(l.waitForPreallocation(), disk)
		}
		at = 1 // Create has renamed the directory already
	}
	var acknowledged model
	var pending *call
	if at > 0 {
		acknowledged, pending = calls[at-1].after, &calls[at]
	} else {
		acknowledged = calls[len(calls)-1].after
	}
	before := disk.Ops()
	l, err := openAfterCrash(disk, acknowledged, pending)
	if err != nil {
		return false, fmt.Errorf("acknowledged %q: %w", calls[max(at, 1)-1].name, err)
	}
	if rng.IntN(3) == 0 { // crash again while Open repairs the log
		disk = disk.Crash(before+rng.IntN(disk.Ops()-before+1), memfs.Torn, rng)
		if l, err = openAfterCrash(disk, acknowledged, pending); err != nil {
			return false, fmt.Errorf("after a second crash: %w", err)
		}
	}
	names, err := disk.List(crashDir)
	repaired = slices.ContainsFunc(names, func(name string) bool { return strings.HasSuffix(name, brokenSuffix) })
	return repaired, errors.Join(err, checkAppend(l, disk))
}

// TestOpenAfterEveryDiskFault makes the disk full or broken at each operation. The log must reject
// later writes, and all acknowledged entries must survive.
func TestOpenAfterEveryDiskFault(t *testing.T) {
	for _, seed := range seeds(t, 3) {
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) {
			t.Parallel()
			rng := rand.New(rand.NewPCG(seed, 2))
			steps := randomCalls(rng, 40)
			m, o := newDisk(t)
			_, err := runCalls(t, m, o, steps)
			testkit.Must(t, err)
			for n := 8; n < m.Ops(); n++ {
				if err := faultAt(t, steps, n, rng); err != nil {
					t.Fatalf("fault at operation %d, %v: %v", n, m.Journal()[n], err)
				}
			}
		})
	}
}

func faultAt(t *testing.T, steps []call, n int, rng *rand.Rand) error {
	m, o := newDisk(t)
	full := rng.IntN(2) == 0 // otherwise fsync fails
	hit := false
	m.Fault = func(at int, op *memfs.Op) error {
		if at < n {
			return nil
		}
		switch {
		case full && (op.Kind == memfs.Write || op.Kind == memfs.Allocate || op.Kind == memfs.Create):
			op.Partial = rng.IntN(len(op.Data) + 1)
			hit = true
			return syscall.ENOSPC
		case !full && op.Kind == memfs.Sync:
			hit = true
			return syscall.EIO
		}
		return nil
	}
	calls, err := runCalls(t, m, o, steps)
	m.Fault = nil
	if err == nil {
		if hit && !full {
			return errors.New("a fault was swallowed")
		}
		return nil // nothing has used the disk after the fault
	}
	if calls == nil {
		return nil // Create has failed
	}
	acknowledged, pending := calls[len(calls)-2].after, &calls[len(calls)-1]
	for _, s := range []memfs.CrashMode{memfs.Kept, memfs.Lost, memfs.Torn, memfs.Torn} {
		disk := m.Crash(m.Ops(), s, rng)
		l, err := openAfterCrash(disk, acknowledged, pending)
		if err != nil {
			return fmt.Errorf("%v: %w", s, err)
		}
		if err := checkAppend(l, disk); err != nil {
			return err
		}
	}
	return nil
}

func TestOpenToleratesAFullDiskButNoIOErrorWhilePreallocating(t *testing.T) {
	for fault, want := range map[error]error{syscall.ENOSPC: nil, syscall.EIO: syscall.EIO} {
		m, o := inMemory(4096)
		testkit.Must(t, testkit.Value(Create("/wal", testID, o))(t).Close())
		m.Fault = func(_ int, op *memfs.Op) error {
			if op.Kind == memfs.Allocate {
				return fault
			}
			return nil
		}
		o.SegmentBytes *= 2
		l, err := Open("/wal", o)
		if !errors.Is(err, want) {
			t.Errorf("after %v: %v", fault, err)
		}
		if err == nil {
			l.Close()
		}
	}
}

// TestAppendAfterDiskWasFull covers a disk that is full when the next segment is preallocated, and
// has free space again when the segment is needed.
func TestAppendAfterDiskWasFull(t *testing.T) {
	m, o := inMemory(4096)
	l := testkit.Value(Create("/wal", testID, o))(t).waitForPreallocation()
	m.Fault = func(_ int, op *memfs.Op) error {
		if op.Kind == memfs.Allocate {
			return syscall.ENOSPC
		}
		return nil
	}
	fill := func(from uint64) {
		testkit.Must(t, l.Append(hardState(1, 1, from), []*raftpb.Entry{entry(1, from, strings.Repeat("x", 4096))}, true))
	}
	fill(1) // begins the second segment
	l.waitForPreallocation()
	m.Fault = nil
	fill(2)
	testkit.Must(t, l.Close())
	l = testkit.Value(Open("/wal", o))(t)
	if last, _ := l.LastIndex(); last != 2 {
		t.Errorf("the log ends at %d, want 2", last)
	}
	testkit.Must(t, l.Close())
}

func TestFailedLogRejectsWrites(t *testing.T) {
	m, o := inMemory(1 << 16)
	l := testkit.Value(Create("/wal", testID, o))(t).waitForPreallocation()
	testkit.Must(t, l.Append(hardState(1, 1, 1), makeEntries(1, 1, 3), true))
	m.Fault = func(_ int, op *memfs.Op) error {
		if op.Kind == memfs.Sync {
			return syscall.EIO
		}
		return nil
	}
	for what, err := range map[string]error{
		"append":   l.Append(hardState(1, 1, 3), makeEntries(1, 4, 4), true),
		"again":    l.Append(hardState(1, 1, 3), makeEntries(1, 4, 4), true),
		"commit":   l.Append(hardState(1, 1, 3), nil, false),
		"snapshot": l.MarkSnapshot(Snapshot{2, 1, testConf}),
		"reset":    l.Reset(Snapshot{9, 1, testConf}, nil),
		"purge":    l.Purge(1),
	} {
		if !errors.Is(err, syscall.EIO) {
			t.Errorf("%s: %v", what, err)
		}
	}
	m.Fault = nil
	if err := l.Append(nil, makeEntries(1, 4, 4), true); !errors.Is(err, syscall.EIO) {
		t.Errorf("a later write succeeded: %v", err)
	}
	if last, _ := l.LastIndex(); last != 3 {
		t.Errorf("memory has entry %d, which was rejected", last)
	}
	testkit.Must(t, l.Close())
	if err := l.Append(nil, makeEntries(1, 4, 4), true); !errors.Is(err, ErrClosed) {
		t.Errorf("after Close: %v", err)
	}
	testkit.Must(t, l.Close())
}

// TestStateRecoveredByOpenSurvivesPowerFailure kills the process after each file system operation,
// opens the log again, and then cuts the power. Raft relies on every entry and vote that Open has
// found, and does not write them again.
func TestStateRecoveredByOpenSurvivesPowerFailure(t *testing.T) {
	calls := randomCalls(rand.New(rand.NewPCG(1, 3)), 40)
	m, o := newDisk(t)
	begin := m.Ops()
	_, err := runCalls(t, m, o, calls)
	testkit.Must(t, err)
	for n := begin; n < m.Ops(); n++ {
		disk, o := newDisk(t)
		disk.Fault = func(at int, _ *memfs.Op) error {
			if at >= n {
				return syscall.EIO
			}
			return nil
		}
		if _, err := runCalls(t, disk, o, calls); err == nil {
			t.Fatalf("%v was not reached", m.Journal()[n])
		}
		disk.Fault = nil
		if !exists(disk, crashDir) {
			continue
		}
		found := testkit.Value(Open(crashDir, o))(t).waitForPreallocation()
		o.Files = disk.Crash(disk.Ops(), memfs.Lost, nil)
		left, err := Open(crashDir, o)
		if err != nil {
			t.Fatalf("killed before %v: %v", m.Journal()[n], err)
		}
		left.waitForPreallocation()
		if left.start.Index != found.start.Index || left.state != found.state || !sameEntries(left.entries, found.entries) {
			t.Fatalf("killed before %v: found were entries %s after %d and %+v, left are %s after %d and %+v", m.Journal()[n],
				describe(found.entries), found.start.Index, found.state, describe(left.entries), left.start.Index, left.state)
		}
	}
}

// TestOpenIgnoresDataOfFailedSync covers a process that restarts after a failed sync. The
// page cache may still hold the data that could not be written, but the kernel will not write it
// again.
func TestOpenIgnoresDataOfFailedSync(t *testing.T) {
	m, o := inMemory(1 << 16)
	l := testkit.Value(Create("/wal", testID, o))(t).waitForPreallocation()
	testkit.Must(t, l.Append(hardState(1, 1, 1), makeEntries(1, 1, 3), true))
	m.Fault = func(_ int, op *memfs.Op) error {
		if op.Kind == memfs.Sync {
			return syscall.EIO
		}
		return nil
	}
	if err := l.Append(hardState(2, 2, 3), makeEntries(2, 4, 5), true); !errors.Is(err, syscall.EIO) {
		t.Fatalf("append: %v", err)
	}
	m.Fault = nil
	testkit.Must(t, l.Close())
	l = testkit.Value(Open("/wal", o))(t)
	defer l.Close()
	if last, _ := l.LastIndex(); last != 3 || l.state.Term != 1 {
		t.Errorf("found are entries up to %d and %+v", last, l.state)
	}
}
