package lease

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// TestLeaseGoldenScripts runs the golden files. Each block has commands, a line of dashes, and the
// expected output. Each command's writes are committed, and "reload" restarts from the committed
// state.
func TestLeaseGoldenScripts(t *testing.T) {
	paths := []string{"testdata/leases.txt", "testdata/deadlines.txt"}
	for _, path := range paths {
		t.Run(path, func(t *testing.T) {
			text := testkit.Value(os.ReadFile(path))(t)
			s := newScript(t)
			for i, block := range strings.Split(strings.TrimSpace(string(text)), "\n\n") {
				commands, want, ok := strings.Cut(block+"\n", "\n----\n")
				if !ok {
					t.Fatalf("block %d has no dashes", i+1)
				}
				var got strings.Builder
				for _, line := range strings.Split(commands, "\n") {
					if !strings.HasPrefix(line, "#") {
						got.WriteString(s.output(strings.Fields(line)))
					}
				}
				if got.String() != want {
					t.Errorf("after\n%s\nthe output is\n%s\nwant\n%s", commands, got.String(), want)
				}
			}
		})
	}
}

type script struct {
	t      *testing.T
	mem    *memstore.Store
	leases *Leases
	views  map[string]View
	clock  clock
	leader Deadlines
}

func newScript(t *testing.T) *script {
	s := &script{t: t, mem: memstore.New(), views: map[string]View{}, clock: newClock()}
	s.reload()
	return s
}

func (s *script) reload() {
	r, err := s.mem.Read()
	testkit.Must(s.t, err)
	defer r.Close()
	if s.leases, err = Load(r); err != nil {
		s.t.Fatal(err)
	}
}

func (s *script) output(c []string) string {
	var rows store.Batch
	out := s.do(c, &rows)
	testkit.Must(s.t, s.mem.Commit(store.ConsistentIndex{}, &rows))
	return out
}

func (s *script) do(c []string, rows *store.Batch) string {
	n := func(i int) int64 {
		v := testkit.Value(strconv.ParseInt(c[i], 0, 64))(s.t)
		return v
	}
	switch c[0] {
	case "grant": // id ttl [minTTL]
		least := int64(2)
		if len(c) > 3 {
			least = n(3)
		}
		l, err := s.leases.Grant(ID(n(1)), n(2), least, rows)
		if err != nil {
			return err.Error() + "\n"
		}
		return fmt.Sprintf("%d for %d s\n", l.ID, l.TTL)
	case "revoke":
		keys, err := revoke(s.leases, ID(n(1)), rows)
		if err != nil {
			return err.Error() + "\n"
		}
		return fmt.Sprintf("delete %v\n", keys)
	case "checkpoint":
		s.leases.Checkpoint(ID(n(1)), n(2), rows)
	case "checkpoint-in-memory":
		s.leases.Checkpoint(ID(n(1)), n(2), nil)
	case "attach":
		if !s.leases.Attach(ID(n(1)), keyName(c[2])) {
			return "no such lease\n"
		}
	case "detach":
		s.leases.Detach(ID(n(1)), keyName(c[2]))
	case "reload":
		s.reload()
	case "view":
		s.views[c[1]] = s.leases.View()
	case "show": // a saved view, or the current leases
		v := s.leases.View()
		if len(c) > 1 {
			v = s.views[c[1]]
		}
		return show(v)
	case "rows":
		return s.rows()
	default:
		return s.lead(c, n)
	}
	return ""
}

func show(v View) string {
	var out strings.Builder
	for _, l := range v.All() {
		fmt.Fprintf(&out, "%d: %d s, %d left %v\n", l.ID, l.TTL, l.Remaining, slices.Collect(v.Attached(l.ID)))
	}
	fmt.Fprintf(&out, "%d leases\n", v.Len())
	return out.String()
}

func (s *script) rows() string {
	var out strings.Builder
	r := testkit.Value(s.mem.Read())(s.t)
	defer r.Close()
	r.Scan(store.Lease, nil, nil, func(key, value []byte) bool {
		fmt.Fprintf(&out, "%x = %x\n", key, value)
		return true
	})
	return out.String()
}

// lead runs the commands that correspond to a leader's calls to Deadlines.
func (s *script) lead(c []string, n func(int) int64) string {
	d := &s.leader
	switch c[0] {
	case "set": // id, seconds since the start
		d.Set(ID(n(1)), s.clock.at(c[2]))
	case "set-new": // id, seconds since the start
		d.SetNew(ID(n(1)), s.clock.at(c[2]))
	case "remove":
		d.Remove(ID(n(1)))
	case "demote":
		d.Clear()
	case "promote": // extend
		d.Promote(s.leases.View(), s.clock.now, s.clock.duration(c[1]))
	case "checkpoints": // on
		d.Checkpoints = c[1] == "on"
	case "schedule":
		l, _ := s.leases.Now().Lease(ID(n(1)))
		d.Schedule(l, s.clock.now)
	case "at":
		s.clock.now = s.clock.at(c[1])
	case "expired":
		return fmt.Sprintf("%v\n", d.Expired(s.clock.now, int(n(1))))
	case "due":
		return fmt.Sprintf("%v\n", d.DueCheckpoints(s.leases.View(), s.clock.now, int(n(1))))
	case "order":
		return fmt.Sprintf("%v\n", order(d))
	case "deadlines":
		var lines []string
		for _, id := range d.expiries.byID.Keys() {
			at, _ := d.Deadline(id)
			lines = append(lines, fmt.Sprintf("%d at %v\n", id, at.Sub(s.clock.zero)))
		}
		slices.Sort(lines)
		if len(d.expiries.heap) == 0 {
			return strings.Join(lines, "") + "nothing next\n"
		}
		return strings.Join(lines, "") + fmt.Sprintf("next at %v\n", d.expiries.heap[0].due.Sub(s.clock.zero))
	default:
		s.t.Fatalf("unknown command %v", c)
	}
	return ""
}

// order returns a leader's leases in order of expiry.
func order(d *Deadlines) []ID {
	return slices.SortedFunc(slices.Values(d.expiries.byID.Keys()), func(a, b ID) int {
		endA, _ := d.Deadline(a)
		endB, _ := d.Deadline(b)
		return cmp.Or(endA.Compare(endB), cmp.Compare(a, b))
	})
}

// keyName is a Key that consists only of its name.
type keyName string

func (n keyName) Name() string { return string(n) }
