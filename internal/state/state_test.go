package state

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// session runs the commands of a golden file on a machine and prints the results.
type session struct {
	t       testing.TB
	options mvcc.Options
	machine *Machine
	disk    *memstore.Store
	index   uint64
	out     strings.Builder
}

func newSession(t testing.TB) *session { return newSessionWith(t, mvcc.Options{}) }

func newSessionWith(t testing.TB, o mvcc.Options) *session {
	c := &session{t: t, options: o, disk: memstore.New()}
	c.load()
	return c
}

func (c *session) load() {
	c.t.Helper()
	reader, err := c.disk.Read()
	testkit.Must(c.t, err)
	defer reader.Close()
	if c.machine, err = Load(reader, c.disk.Read, Options{Keys: c.options, MinLeaseTTL: 2}); err != nil {
		c.t.Fatal(err)
	}
	c.index, _ = c.machine.Applied()
}

func (c *session) apply(r *Request) Outcome {
	c.index++
	out := c.machine.Apply(Entry{Index: c.index, Term: 1, Request: r, NeedReply: true})
	if out.Fatal != nil {
		c.t.Fatal(out.Fatal)
	}
	return out
}

// commit commits the rows so far, and computes the hash that a compaction waits for.
func (c *session) commit() {
	rev := c.machine.Revision()
	if b := c.machine.TakeBatch(); b != nil {
		testkit.Must(c.t, c.disk.Commit(store.ConsistentIndex{Index: c.index, Term: 1}, b))
	}
	c.machine.MarkStored(rev)
	if h := c.machine.PendingHash(); h != nil {
		for left := true; left; {
			var err error
			if left, err = h.Step(2); err != nil {
				c.t.Fatal(err)
			}
		}
		c.machine.FinishHash(h)
	}
}

// flush commits all rows, as the flusher does.
func (c *session) flush() {
	for more := true; more; {
		c.commit()
		more = c.machine.Sweep(2, 2)
	}
	if b := c.machine.TakeBatch(); b != nil {
		testkit.Must(c.t, c.disk.Commit(store.ConsistentIndex{Index: c.index, Term: 1}, b))
	}
}

func kv(t testing.TB, wire []byte) string {
	p := testkit.Value(mvcc.Parse(wire))(t)
	s := fmt.Sprintf("%s=%s (create %d, mod %d, version %d", p.Key, p.Value, p.Create, p.Mod, p.Version)
	if p.Lease != 0 {
		s += fmt.Sprintf(", lease %d", p.Lease)
	}
	return s + ")"
}

func (c *session) printf(format string, args ...any) { fmt.Fprintf(&c.out, format+"\n", args...) }

func (c *session) printReply(reply any) {
	switch r := reply.(type) {
	case *PutReply:
		if r.Previous != nil {
			c.printf("before: %s", kv(c.t, r.Previous))
		}
	case *DeleteReply:
		c.printf("deleted %d", r.Deleted)
		for _, p := range r.Previous {
			c.printf("before: %s", kv(c.t, p))
		}
	case *RangeReply:
		c.printf("rev %d: %d of %d keys, more %v", r.Revision, len(r.KVs), r.Count, r.More)
		for _, p := range r.KVs {
			c.printf("  %s", kv(c.t, p))
		}
	case *TxnReply:
		c.printf("succeeded %v", r.Succeeded)
		for _, op := range r.Responses {
			c.printReply(op)
		}
	case *GrantReply:
		c.printf("lease %d for %d s", r.ID, r.TTL)
	case *AlarmReply:
		c.printf("alarms %v", r.Alarms)
	}
}

func (c *session) printOutcome(o Outcome) {
	if o.Err != nil {
		c.printf("error: %v", o.Err)
		return
	}
	c.printReply(o.Reply)
	for _, e := range o.Events {
		what := "put"
		if e.Delete() {
			what = "delete"
		}
		c.printf("rev %d.%d: %s %s", e.Revision().Main, e.Revision().Sub, what, e.Key())
	}
}

// command runs one line: a command name, its arguments, and options in the form name or name=value.
func (c *session) command(line string) {
	verb, words, options := parse(line)
	number := func(i int) int64 {
		n, err := strconv.ParseInt(words[i], 10, 64)
		if err != nil {
			c.t.Fatalf("%s: %v", line, err)
		}
		return n
	}
	option := func(name string) int64 {
		n, _ := strconv.ParseInt(options[name], 10, 64)
		return n
	}
	_, prev := options["prev"]
	switch verb {
	case "put":
		_, keepValue := options["ignore-value"]
		_, keepLease := options["ignore-lease"]
		r := &pb.PutRequest{Key: []byte(words[0]), Lease: option("lease"), PrevKv: prev, IgnoreValue: keepValue, IgnoreLease: keepLease}
		if len(words) > 1 {
			r.Value = []byte(words[1])
		}
		c.printOutcome(c.apply(&Request{Put: r}))
	case "del":
		r := &pb.DeleteRangeRequest{Key: []byte(words[0]), PrevKv: prev}
		if len(words) > 1 {
			r.RangeEnd = []byte(words[1])
		}
		c.printOutcome(c.apply(&Request{DeleteRange: r}))
	case "get":
		r := &pb.RangeRequest{Key: []byte(words[0]), Revision: option("rev"), Limit: option("limit")}
		if len(words) > 1 {
			r.RangeEnd = []byte(words[1])
		}
		reply, err := c.machine.View().Range(r)
		c.printOutcome(Outcome{Reply: reply, Err: err})
	case "cas": // cas KEY MOD VALUE, else get
		c.printOutcome(c.apply(&Request{Txn: &pb.TxnRequest{
			Compare: []*pb.Compare{{Key: []byte(words[0]), Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: number(1)}}},
			Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(words[0]), Value: []byte(words[2])}}}},
			Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(words[0])}}}},
		}}))
	case "compact":
		c.printOutcome(c.apply(&Request{Compaction: &pb.CompactionRequest{Revision: number(0)}}))
	case "grant":
		c.printOutcome(c.apply(&Request{LeaseGrant: &pb.LeaseGrantRequest{ID: number(0), TTL: option("ttl")}}))
	case "revoke":
		c.printOutcome(c.apply(&Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: number(0)}}))
	case "keys":
		c.printf("%v", slices.Collect(c.machine.View().LeaseKeys(lease.ID(number(0)))))
	case "alarm":
		action := map[string]pb.AlarmRequest_AlarmAction{"list": 0, "raise": 1, "lower": 2}[words[0]]
		c.printOutcome(c.apply(&Request{Alarm: &pb.AlarmRequest{Action: action, MemberID: uint64(option("member")), Alarm: pb.AlarmType(pb.AlarmType_value[options["type"]])}}))
	case "flush":
		c.flush()
	case "restart":
		c.flush()
		c.load()
	case "hash":
		c.flush()
		hash, compacted, _, err := c.machine.View().Keys.HashKV(option("rev"))
		c.printf("%d, compacted %d, error %v", hash, compacted, err)
	default:
		c.t.Fatalf("no command %q", verb)
	}
}

func parse(line string) (verb string, words []string, options map[string]string) {
	options = map[string]string{}
	for i, word := range strings.Fields(line) {
		name, value, set := strings.Cut(word, "=")
		switch {
		case i == 0:
			verb = word
		case set, name == "prev", name == "ignore-value", name == "ignore-lease":
			options[name] = value
		default:
			words = append(words, strings.ReplaceAll(word, `\0`, "\x00"))
		}
	}
	return verb, words, options
}

// TestGoldens runs every script in testdata: commands, a line of dashes,
// the results, and an empty line.
func TestGoldens(t *testing.T) {
	files, err := filepath.Glob("testdata/*.golden")
	if err != nil || len(files) == 0 {
		t.Fatalf("no goldens: %v", err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".golden"), func(t *testing.T) {
			want := testkit.Value(os.ReadFile(file))(t)
			c := newSession(t)
			var got bytes.Buffer
			for block := range strings.SplitSeq(strings.TrimSpace(string(want)), "\n\n") {
				commands, _, _ := strings.Cut(block, "\n----")
				c.out.Reset()
				for line := range strings.SplitSeq(commands, "\n") {
					if !strings.HasPrefix(line, "#") {
						c.command(line)
					}
				}
				fmt.Fprintf(&got, "%s\n----\n%s\n", commands, c.out.String())
			}
			result := append(bytes.TrimSpace(got.Bytes()), '\n')
			if *update {
				testkit.Must(t, os.WriteFile(file, result, 0o644))
			} else if !bytes.Equal(result, want) {
				t.Errorf("got:\n%s\nwant:\n%s", result, want)
			}
		})
	}
}

func TestCorruptAlarmForbidsEveryRequestForKeysOrLeases(t *testing.T) {
	m := Machine{alarms: []Alarm{{Type: pb.AlarmType_CORRUPT}}}
	for _, r := range []*Request{
		{Put: &pb.PutRequest{}},
		{Txn: &pb.TxnRequest{}},
		{DeleteRange: &pb.DeleteRangeRequest{}},
		{Range: &pb.RangeRequest{}},
		{Compaction: &pb.CompactionRequest{}},
		{LeaseGrant: &pb.LeaseGrantRequest{}},
		{LeaseRevoke: &pb.LeaseRevokeRequest{}},
	} {
		if err := m.checkAlarms(r); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%v: got %v, want ErrCorrupt", r, err)
		}
	}
}
