package bootstrap

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// stopWithKeys makes a member put three keys and stop. If lost is true, the last row is not written
// to the database.
func stopWithKeys(t *testing.T, o Options, lost bool) {
	t.Helper()
	m := testkit.Value(Open(t.Context(), o))(t)
	for i := range uint64(3) {
		appendEmpty(t, m.Log)
		put := &pb.PutRequest{Key: fmt.Append(nil, "key", i), Value: []byte("value")}
		m.Machine.Apply(state.Entry{Index: i + 1, Term: 1, Request: &state.Request{Put: put}})
		rows := m.Machine.TakeBatch()
		if lost && i == 2 {
			rows = &store.Batch{}
		}
		testkit.Must(t, m.Store.Commit(store.ConsistentIndex{Index: i + 1, Term: 1}, rows))
	}
	// A test can write again within one tick of the file system's clock, so backdate the file.
	testkit.Must(t, os.Chtimes(o.Paths().Database, time.Time{}, time.Unix(1, 0)))
	testkit.Must(t, m.CloseAndSaveIndex(m.Machine.View().Keys))
}

func TestSavedIndexIsUsedOnceForUnchangedDatabase(t *testing.T) {
	rewrite := func(path string, change func([]byte) []byte) {
		testkit.Must(t, os.WriteFile(path+".new", change(testkit.Value(os.ReadFile(path))(t)), 0o600))
		testkit.Must(t, os.Rename(path+".new", path))
	}
	for name, c := range map[string]struct {
		meanwhile func(Options)
		lost      bool
		logged    string
		keys      string
	}{
		"nothing has happened": {logged: "saved-index=true", keys: "key0 key1 key2"},
		"a row is missing":     {lost: true, logged: "has other rows", keys: "key0 key1"},
		"a tool has renamed a key": {logged: "was changed or copied", keys: "key0 key1 other", meanwhile: func(o Options) {
			put(t, o, store.Key, string(mvcc.Revision{Main: 4}.AppendRowKey(nil)), "\x0a\x05other\x10\x04\x18\x04\x20\x01")
		}},
		"the database is a copy": {logged: "was changed or copied", keys: "key0 key1 key2", meanwhile: func(o Options) {
			rewrite(o.Paths().Database, func(b []byte) []byte { return b })
		}},
		"the power has failed": {logged: "incomplete or damaged", keys: "key0 key1 key2", meanwhile: func(o Options) {
			rewrite(o.Paths().Index, func(b []byte) []byte { return b[:len(b)/2] })
		}},
		"a bit has changed": {logged: "incomplete or damaged", keys: "key0 key1 key2", meanwhile: func(o Options) {
			rewrite(o.Paths().Index, func(b []byte) []byte { return []byte(strings.Replace(string(b), "key0", "kex0", 2)) })
		}},
	} {
		var log testkit.Log
		o := singleMember(t.TempDir())
		o.SaveIndexFrom, o.Logger = 1, log.Logger()
		if stopWithKeys(t, o, c.lost); c.meanwhile != nil {
			c.meanwhile(o)
		}
		m := testkit.Value(Open(t.Context(), o))(t)
		var keys []string
		for _, kv := range testkit.Value(m.Machine.View().Keys.Range(mvcc.Query{Span: mvcc.AllKeys(), KeysOnly: true}))(t).KVs {
			keys = append(keys, string(testkit.Value(mvcc.Parse(kv))(t).Key))
		}
		if got := strings.Join(keys, " "); got != c.keys || !strings.Contains(log.String(), c.logged) {
			t.Errorf("%s: the keys are %s, and the log is\n%s", name, got, log.String())
		}
		if _, err := os.Stat(o.Paths().Index); err == nil {
			t.Errorf("%s: the file is still there", name)
		}
		testkit.Must(t, m.Close())
	}
}

func TestFailureToSaveIndexDoesNotFailShutdown(t *testing.T) {
	var log testkit.Log
	o := singleMember(t.TempDir())
	o.SaveIndexFrom, o.Logger = 1, log.Logger()
	m := testkit.Value(Open(t.Context(), o))(t)
	m.Machine.Apply(state.Entry{Index: 1, Term: 1, Request: &state.Request{Put: &pb.PutRequest{Key: []byte("key")}}})
	testkit.Must(t, os.Mkdir(o.Paths().Index, 0o700))
	if err := m.CloseAndSaveIndex(m.Machine.View().Keys); err != nil || !strings.Contains(log.String(), "failed to save the key index") {
		t.Errorf("%v, and the log is\n%s", err, log.String())
	}
}
