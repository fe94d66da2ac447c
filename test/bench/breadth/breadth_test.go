package main

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func coveredBy(r row) []string {
	return slices.DeleteFunc(strings.Split(r.covers, ", "), func(name string) bool { return name == "" })
}

// isWithin reports whether a name is the RPC or command, or one of its subcommands.
func isWithin(name, group string) bool { return strings.HasPrefix(name+" ", group+" ") }

func TestEveryRPCAndCommandHasARow(t *testing.T) {
	var names []string
	for _, m := range methods() {
		names = append(names, string(m.Name()))
	}
	reference := testkit.Read(t, "../../../docs/reference/commands.md") // Another test keeps it equal to the programs.
	for _, m := range regexp.MustCompile("(?m)^\\| \\[`([^`]+)`\\]\\(#(kvctl|kvd)-").FindAllStringSubmatch(reference, -1) {
		names = append(names, m[2]+" "+m[1])
	}
	covered := map[string]bool{}
	for _, c := range cells() {
		for _, name := range coveredBy(c.row) {
			covered[name] = true
		}
	}
	exempt := slices.Collect(maps.Keys(exemptions()))
	for _, name := range names {
		isExempt := slices.ContainsFunc(exempt, func(group string) bool { return isWithin(name, group) })
		if covered[name] == isExempt {
			t.Errorf("%s needs either a row or an exemption", name)
		}
	}
	for _, group := range slices.AppendSeq(exempt, maps.Keys(covered)) {
		if !slices.ContainsFunc(names, func(name string) bool { return isWithin(name, group) }) {
			t.Errorf("the table names %s, which does not exist", group)
		}
	}
}

func TestTheTableNamesOnlyKnownPlacesAndEachCellOnce(t *testing.T) {
	known := []string{"@", viaGRPC, viaJSON, viaWebSocket, viaProxy, viaGateway, viaKvctl, viaKvctlJSON, viaHTTP, viaOffline}
	for _, s := range sites() {
		known = append(known, s.name)
	}
	for _, r := range table() {
		for word := range strings.FieldsSeq(strings.ReplaceAll(r.where, ";", " ")) {
			if !slices.Contains(known, word) {
				t.Errorf("%s: %q is no interface or site", r.name, word)
			}
		}
	}
	seen := map[string]bool{}
	for _, c := range cells() {
		if seen[c.id()] {
			t.Errorf("two rows have the cell %s", c.id())
		}
		seen[c.id()] = true
	}
}

// batches divides the cells so that those which wait for servers to start run beside the others. It omits the cells of the
// site "large" that also exist at "small", because a tiny store makes the two sites the same.
func batches() (all [4][]cell) {
	seen := map[string]bool{}
	for _, c := range cells() {
		seen[c.id()] = true
		i := 0
		switch {
		case c.site.name == "large" && seen[c.name+"/"+c.via+"/small"]:
			continue
		case c.site.members > 1:
			i = 1
		case c.spoils:
			i = 2
		case c.site.name != "small" || c.baseline.run != nil:
			i = 3
		}
		all[i] = append(all[i], c)
	}
	return all
}

func TestEveryRowGetsCorrectAnswers(t *testing.T) {
	testkit.Slow(t)
	kvd := programs{server: oracle.Kvd(t).Path, ctl: oracle.Kvctl(t).Path, utl: oracle.Kvd(t).Path}
	etcd := programs{server: oracle.Etcd(t).Path, ctl: oracle.Etcdctl(t).Path, utl: oracle.Etcdutl(t).Path, isEtcd: true}
	var mu sync.Mutex
	timed := map[string][]string{} // by what the row covers
	var group sync.WaitGroup
	for _, batch := range batches() {
		b := testkit.Value(newBench(options{seed: 1, small: 200, large: 200, rounds: 1}, t.TempDir(), kvd, etcd))(t)
		b.isTimed, b.serverFlags = false, []string{"--unsafe-no-fsync", "--bcrypt-cost=4"}
		group.Go(func() {
			defer b.close()
			for _, c := range batch {
				r := b.measure(t.Context(), c, 0)
				if r.Failure != "" {
					t.Errorf("%s: %s", r.Name, r.Failure)
				}
				mu.Lock()
				timed[c.covers] = slices.AppendSeq(timed[c.covers], maps.Keys(r.used))
				mu.Unlock()
			}
		})
	}
	group.Wait()
	for _, r := range table() {
		for _, name := range coveredBy(r) {
			if !slices.ContainsFunc(timed[r.covers], func(used string) bool { return isWithin(used, name) }) {
				t.Errorf("%s does not time %s", r.name, name)
			}
		}
	}
}

func TestTheModelRejectsWrongRanges(t *testing.T) {
	s := newStore(1, 200)
	req := prefixRange(dataPrefix)
	right := &pb.RangeResponse{Kvs: s.below(dataPrefix), Count: 200}
	testkit.Must(t, s.checkRange(req, right, false))
	for name, spoil := range map[string]func(r *pb.RangeResponse, kvs []*mvccpb.KeyValue){
		"count":    func(r *pb.RangeResponse, _ []*mvccpb.KeyValue) { r.Count++ },
		"length":   func(r *pb.RangeResponse, kvs []*mvccpb.KeyValue) { r.Kvs = kvs[1:] },
		"order":    func(_ *pb.RangeResponse, kvs []*mvccpb.KeyValue) { kvs[3], kvs[4] = kvs[4], kvs[3] },
		"key":      func(_ *pb.RangeResponse, kvs []*mvccpb.KeyValue) { kvs[3].Key[10]++ },
		"value":    func(_ *pb.RangeResponse, kvs []*mvccpb.KeyValue) { kvs[3].Value[10]++ },
		"revision": func(_ *pb.RangeResponse, kvs []*mvccpb.KeyValue) { kvs[3].ModRevision++ },
	} {
		wrong := proto.CloneOf(right)
		spoil(wrong, wrong.Kvs)
		if s.checkRange(req, wrong, false) == nil {
			t.Errorf("a wrong %s was accepted", name)
		}
	}
}

func TestTheReportRanksCellsAndAppliesTheTargets(t *testing.T) {
	newResult := func(name string, kvd, etcd, floor time.Duration) result {
		return result{
			Name: name, Operations: 1, IsLinear: true, Floor: map[string]time.Duration{"bcrypt": floor},
			Kvd: []sample{{CPU: kvd, Elapsed: 1}}, Reference: []sample{{CPU: etcd, Elapsed: 1}},
		}
	}
	all := results{Small: 1, Large: 10, Cells: []result{
		newResult("list/small", 10, 100, 0), newResult("list/large", 400, 1000, 0),
		newResult("login/small", 90, 100, 80), newResult("put/small", 80, 100, 45), newResult("ls/small", 900, 100, 0),
	}}
	all.Cells[4].IsExtra = true
	var out strings.Builder
	testkit.Must(t, all.print(&out))
	want := `(?s)login/small[^\n]* 1\.12 of floor \(bcrypt\) *\nput/small[^\n]* cpu\nlist/large[^\n]* 40\.0/10\.0 +growth\nlist/small` +
		`.*CPU: geometric mean 0\.412;.*2 of 4 cells miss.*ls/small`
	if !regexp.MustCompile(want).MatchString(out.String()) {
		t.Errorf("the report is:\n%s", &out)
	}
}
