package restore_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup"
	"kvd/internal/backup/keyhistory"
	"kvd/internal/backup/restore"
	"kvd/internal/state"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// scriptedBackup is a backup whose objects a test writes one by one. Each takes a minute.
type scriptedBackup struct {
	backuptest.Builder
	dir         string
	minute      int
	generations int
	recorded    bool
}

func newScriptedBackup(t *testing.T) *scriptedBackup {
	dir := t.TempDir()
	return &scriptedBackup{Builder: backuptest.NewBuilderIn(t, dir), dir: dir}
}

// scriptedLog is the log of one generation.
type scriptedLog struct {
	*scriptedBackup
	generation string
	machine    *state.Machine
	file       *store.File
	path       string
	all        []*state.Request
	unsent     []*raftpb.Entry
}

// begin starts a generation whose log begins with the given requests. They are not uploaded.
func (b *scriptedBackup) begin(earlier ...*state.Request) *scriptedLog {
	b.generations++
	l := &scriptedLog{scriptedBackup: b, generation: fmt.Sprintf("%06d-00000000", b.generations), path: filepath.Join(b.T.TempDir(), "db")}
	l.machine, l.file = openMachine(b.T, l.path)
	l.do(&state.Request{Alarm: &pb.AlarmRequest{}}) // A snapshot needs an index.
	l.do(earlier...)
	l.unsent = nil
	return l
}

func openMachine(t testing.TB, path string) (*state.Machine, *store.File) {
	file := testkit.Value(store.Open(path, store.Options{NoSync: true}))(t)
	t.Cleanup(func() { file.Close() })
	reader := testkit.Value(file.Read())(t)
	defer reader.Close()
	return testkit.Value(state.Load(reader, file.Read, state.Options{}))(t), file
}

func (l *scriptedLog) do(requests ...*state.Request) *scriptedLog {
	for _, r := range requests {
		index, _ := l.machine.Applied()
		e := &raftpb.Entry{Index: new(index + 1), Term: new(uint64(1)), Data: testkit.Value(state.Encode(r, nil))(l.T)}
		testkit.Must(l.T, l.machine.Apply(testkit.Value(new(state.Slot).DecodeEntry(e))(l.T)).Fatal)
		l.all, l.unsent = append(l.all, r), append(l.unsent, e)
	}
	return l
}

// as applies requests on behalf of a user.
func (l *scriptedLog) as(user string, requests ...*state.Request) *scriptedLog {
	for _, r := range requests {
		r.Header = &pb.RequestHeader{Username: user, AuthRevision: l.machine.View().Users.Revision()}
	}
	return l.do(requests...)
}

func (l *scriptedLog) compact() *scriptedLog {
	return l.do(&state.Request{Compaction: &pb.CompactionRequest{Revision: l.machine.Revision()}})
}

func (l *scriptedLog) next(kind backup.Kind) backup.Object {
	l.minute++
	index, _ := l.machine.Applied()
	return backup.Object{
		Generation: l.generation, Kind: kind, First: index, Last: index, Revision: l.machine.Revision(), Time: backuptest.Minute(l.minute),
	}
}

// snapshot uploads the database. Entries that have not been sent are lost.
func (l *scriptedLog) snapshot() backup.Object {
	object := l.next(backup.KindSnapshot)
	rows := l.machine.TakeBatch()
	if rows == nil {
		rows = &store.Batch{}
	}
	testkit.Must(l.T, l.file.Commit(store.ConsistentIndex{Index: object.Last, Term: 1}, rows))
	l.AddDatabase(object, backup.StateOptions{Recorded: l.recorded}, l.path)
	l.unsent = nil
	return object
}

// send uploads a segment. since is the Since of its only timestamp.
func (l *scriptedLog) send(since ...time.Time) backup.Object {
	object := l.next(backup.KindSegment)
	object.First = l.unsent[0].GetIndex()
	stamp := backup.Timestamp{Time: object.Time, Index: object.Last, Revision: object.Revision, Since: append(since, time.Time{})[0]}
	l.AddObject(object, backup.Header{Timestamps: []backup.Timestamp{stamp}}, l.unsent...)
	l.unsent = nil
	return object
}

func (b *scriptedBackup) damage(object backup.Object) {
	path := backuptest.ObjectPath(b.dir, object)
	content := []byte(testkit.Read(b.T, path))
	content[len(content)-1]++
	testkit.Must(b.T, errors.Join(os.Remove(path), os.WriteFile(path, content, 0o600)))
}

// want compares the history of the key "k" with lines in which times are minutes.
func (b *scriptedBackup) want(q restore.HistoryQuery, want ...string) {
	b.T.Helper()
	q.Key = []byte("k")
	var got []string
	scratch := b.T.TempDir()
	testkit.Must(b.T, restore.NewReader(backuptest.History(b.T, b.dir), scratch).KeyHistory(b.T.Context(), q, func(l keyhistory.Line) error {
		when := fmt.Sprint("@", l.Time.Minute())
		if l.Bound {
			when = fmt.Sprint("@", l.Since.Minute(), "-", l.Time.Minute())
		}
		line := fmt.Sprintln(l.Revision, l.Change, string(l.Value), when, l.User, l.UserUnknown, l.Cause, l.Status)
		if l.Absent {
			line += " absent"
		}
		if l.Reason != "" {
			line += " unreadable"
		}
		got = append(got, strings.Join(strings.Fields(line), " "))
		return nil
	}))
	if got, want := strings.Join(got, "\n"), strings.Join(want, "\n"); got != want {
		b.T.Errorf("the history is\n%s\nwant\n%s", got, want)
	}
	if left := testkit.Value(os.ReadDir(scratch))(b.T); len(left) > 0 {
		b.T.Errorf("%v remain", left)
	}
}

func putKey(key, value string, lease ...int64) *state.Request {
	return &state.Request{Put: &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: append(lease, 0)[0]}}
}

func deleteKeys(key, end string) *state.Request {
	return &state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}}
}

func putOp(value string) []*pb.RequestOp {
	return []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: putKey("k", value).Put}}}
}

// enableAuth returns the requests that add the administrators root and ann and the user eve, and enable authentication.
func enableAuth() (all []*state.Request) {
	for _, name := range []string{"root", "ann", "eve"} {
		all = append(all, &state.Request{AuthUserAdd: &pb.AuthUserAddRequest{Name: name, HashedPassword: "eA=="}})
	}
	return append(all, &state.Request{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: "root"}},
		&state.Request{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}},
		&state.Request{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "ann", Role: "root"}},
		&state.Request{AuthEnable: &pb.AuthEnableRequest{}})
}

func TestKeyHistoryListsOnlyEntriesThatTookEffect(t *testing.T) {
	b := newScriptedBackup(t)
	l := b.begin()
	l.snapshot()
	l.as("mallory", putKey("k", "open")).do(enableAuth()...)
	l.as("eve", putKey("k", "denied"))
	never := []*pb.Compare{{Key: []byte("k"), Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: 99}}}
	nested := []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: putOp("nested")}}}}
	l.as("ann", &state.Request{Txn: &pb.TxnRequest{Compare: never, Success: putOp("failed")}},
		&state.Request{Txn: &pb.TxnRequest{Compare: never, Failure: nested}},
		&state.Request{Txn: &pb.TxnRequest{Compare: []*pb.Compare{restore.Mark([]byte("k"))}, Success: putOp("putback")}})
	l.send()
	for i := range 100 { // enough for a bulk deletion
		l.as("root", putKey(fmt.Sprint("a", i), ""))
	}
	l.as("ann", deleteKeys("a", "z"))
	for id, revoker := range []string{"ann", "root"} {
		l.as("ann", state.NewGrant(int64(id+1), 5), putKey("k", "leased", int64(id+1)))
		l.as(revoker, &state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(id + 1)}})
	}
	l.send()
	l.as("root", putKey("k", "late"), &state.Request{Alarm: &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE}})
	l.as("root", putKey("k", "full"))
	l.minute += 5
	l.send(backuptest.Minute(5))
	b.want(restore.HistoryQuery{},
		"2 created open @2 auth-disabled", "3 changed nested @2 ann", "4 changed putback @2 ann", "105 deleted @3 ann request",
		"106 created leased @3 ann", "107 deleted @3 ann lease-revoked", "108 created leased @3 ann", "109 deleted @3 lease-ended lease-ended",
		"110 created late @5-9 root")
	b.want(restore.HistoryQuery{Until: backup.PointInTime{Revision: 4}, Limit: 2, NoValues: true}, "3 changed @2 ann", "4 changed @2 ann")
}

func TestKeyHistoryShowsWhatTheLogLacks(t *testing.T) {
	b := newScriptedBackup(t)
	l := b.begin(putKey("k", "compacted"), putKey("k", "kept")).compact().do(putKey("k", "early"))
	l.snapshot()
	l.do(putKey("k", "logged")).send()
	l.do(deleteKeys("k", ""), putKey("k", "bridged")).snapshot()
	l.do(putKey("k", "lost"), putKey("k", "survivor")).compact().snapshot()
	l.do(deleteKeys("k", ""), putKey("other", "")).compact().snapshot()
	l.do(putKey("other", "")).compact().snapshot()
	l.do(putKey("k", "last")).send()
	b.want(restore.HistoryQuery{},
		"0 gap @0-1", "3 changed kept @0-1 not-in-log", "4 changed early @0-1 not-in-log", "5 changed logged @2 auth-disabled",
		"6 deleted @2-3 not-in-log unknown", "7 created bridged @2-3 not-in-log",
		"0 gap @3-4", "9 changed survivor @3-4 not-in-log", "0 gap @4-6 absent", "13 created last @7 auth-disabled")
}

func TestKeyHistorySurvivesDamageBeforeTheLastSnapshot(t *testing.T) {
	b := newScriptedBackup(t)
	l := b.begin()
	l.snapshot()
	l.do(putKey("k", "a"), putKey("noise", randomText(1<<16))).send() // larger than the next snapshot, which is therefore read
	l.do(deleteKeys("noise", "")).send()
	snapshot := l.snapshot()
	segment := l.do(putKey("k", "b"), putKey("k", "c")).send()
	l.compact().send()
	l.snapshot()
	l.do(putKey("k", "d")).send()
	testkit.Must(t, os.Truncate(backuptest.ObjectPath(b.dir, snapshot), 4096))
	b.want(restore.HistoryQuery{},
		"2 created a @2 auth-disabled", "5 changed b @5 auth-disabled", "6 changed c @5 auth-disabled", "7 changed d @8 auth-disabled")
	b.damage(segment)
	b.want(restore.HistoryQuery{},
		"2 created a @2 auth-disabled", "0 gap @3-7 unreadable", "6 changed c @3-7 not-in-log", "7 changed d @8 auth-disabled")
}

func TestKeyHistoryMarksWhatALaterGenerationDiscarded(t *testing.T) {
	b := newScriptedBackup(t)
	first := b.begin()
	first.snapshot()
	first.do(putKey("k", "a"), putKey("k", "b"), putKey("k", "c")).send()

	second := b.begin(putKey("k", "a"), putKey("k", "x")) // restored to revision 2, so revision 3 is used again
	second.snapshot()
	second.do(putKey("k", "y")).send()
	b.want(restore.HistoryQuery{},
		"2 created a @2 auth-disabled", "3 changed b @2 auth-disabled discarded", "4 changed c @2 auth-disabled discarded",
		"0 gap @2-3", "3 changed x @0-3 not-in-log", "4 changed y @4 auth-disabled")
	b.want(restore.HistoryQuery{Until: backup.PointInTime{Generation: first.generation}},
		"2 created a @2 auth-disabled", "3 changed b @2 auth-disabled", "4 changed c @2 auth-disabled")

	// These generations end at lower revisions, so they must be named.
	third := b.begin(putKey("k", "a"), putKey("k", "b")) // restored from the first generation again
	third.compact().snapshot()
	b.want(restore.HistoryQuery{Until: backup.PointInTime{Generation: third.generation}},
		"2 created a @2 auth-disabled", "3 changed b @2 auth-disabled", "4 changed c @2 auth-disabled discarded",
		"0 gap @2-3", "3 changed x @0-3 not-in-log discarded", "4 changed y @4 auth-disabled discarded", "0 gap @4-5")

	fourth := b.begin(putKey("other", "")) // Either the key was deleted in the gap, or its creation was discarded.
	fourth.snapshot()
	b.want(restore.HistoryQuery{Until: backup.PointInTime{Generation: fourth.generation}},
		"2 created a @2 auth-disabled unconfirmed", "3 changed b @2 auth-disabled unconfirmed", "4 changed c @2 auth-disabled discarded",
		"0 gap @2-3", "3 changed x @0-3 not-in-log discarded", "4 changed y @4 auth-disabled discarded", "0 gap @4-6 absent")
}

func TestKeyHistoryOfARecorderNamesNoUserAndListsTheOverlapOnce(t *testing.T) {
	b := newScriptedBackup(t)
	b.recorded = true
	first := b.begin(enableAuth()...)
	first.snapshot()
	first.as("root", putKey("k", "a")).send()
	second := b.begin(first.all[1:]...)
	second.snapshot()
	first.as("root", deleteKeys("k", "")).send()
	second.as("root", deleteKeys("k", "")).send()
	b.want(restore.HistoryQuery{}, "2 created a @1-2 recorded", "3 deleted @3-5 recorded unknown")
}
