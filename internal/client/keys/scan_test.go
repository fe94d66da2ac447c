package keys

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/client/browse"
	"kvd/internal/testkit"
)

// countingKV serves sorted keys, and adds up how many keys etcd would count.
type countingKV struct {
	pb.KVClient
	keys              []string
	counted, requests int
	reject            func(*pb.RangeRequest) error
}

func (s *countingKV) Range(_ context.Context, r *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	s.requests++
	if s.reject != nil {
		if err := s.reject(r); err != nil {
			return nil, err
		}
	}
	wanted := browse.IntervalOf(r.Key, r.RangeEnd)
	keys := s.keys
	if wanted.To != "" {
		to, _ := slices.BinarySearch(keys, wanted.To)
		keys = keys[:to]
	}
	from, _ := slices.BinarySearch(keys, wanted.From)
	keys = keys[from:]
	s.counted += len(keys)
	response := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: int64(s.requests)}, Count: int64(len(keys)), More: len(keys) > int(r.Limit)}
	for _, key := range keys[:min(len(keys), int(r.Limit))] {
		response.Kvs = append(response.Kvs, &mvccpb.KeyValue{Key: []byte(key)})
	}
	return response, nil
}

func (s *countingKV) cluster() Cluster {
	return Cluster{Client: &clientv3.Client{KV: clientv3.NewKVFromKVClient(s, nil)}, Timeout: time.Minute}
}

func (s *countingKV) checkScan(t *testing.T) {
	t.Helper()
	var got []string
	_, err := s.cluster().Scan(t.Context(), browse.Query{Interval: browse.Prefix("")}, func(kv *mvccpb.KeyValue) bool {
		got = append(got, string(kv.Key))
		return true
	})
	if err != nil || !slices.Equal(got, s.keys) {
		t.Fatalf("read %d of %d keys: %v", len(got), len(s.keys), err)
	}
}

func TestScanDoesNotMakeEtcdCountEveryKeyForEveryPage(t *testing.T) {
	testkit.Slow(t)
	const n = 200_000 // Plain paging would count each key about 100 times.
	r := rand.New(rand.NewPCG(1, 2))
	for name, key := range map[string]func(int) string{
		"decimal": func(i int) string { return fmt.Sprintf("/registry/pods/default/pod-%08d", i) },
		"tenants": func(i int) string { return fmt.Sprintf("/tenants/%d/objects/%x", i%13, r.Uint64()) },
		"binary": func(int) string {
			return string([]byte{byte(r.Int()) | 0xf0, byte(r.Int()), byte(r.Int())}[:1+r.IntN(3)]) + "\xff" + fmt.Sprint(r.IntN(999))
		},
	} {
		s := &countingKV{}
		for i := range n {
			s.keys = append(s.keys, key(i))
		}
		slices.Sort(s.keys)
		s.keys = slices.Compact(s.keys)
		s.checkScan(t)
		t.Logf("%s: %d keys, %d counted, %d requests", name, len(s.keys), s.counted, s.requests)
		if s.counted > 15*len(s.keys) || s.requests > len(s.keys)/100 {
			t.Errorf("%s: too much work", name)
		}
	}
}

func TestScanShrinksPagesAndStaysAtItsRevision(t *testing.T) {
	s := &countingKV{keys: strings.Split("abcdefghijklmnopqrstuvwxyz", "")}
	revisions := map[int64]bool{}
	s.reject = func(r *pb.RangeRequest) error {
		if r.Limit > 2 {
			return status.Error(codes.ResourceExhausted, "grpc: received message larger than max")
		}
		if len(r.Key) > 1 {
			revisions[r.Revision] = true
		}
		return nil
	}
	s.checkScan(t)
	if len(revisions) != 1 || revisions[0] {
		t.Errorf("later pages were read at %v", revisions)
	}
}

func TestExportInterruptedByACompactionCannotBeImported(t *testing.T) {
	s := &countingKV{}
	for i := range 20_000 {
		s.keys = append(s.keys, fmt.Sprintf("%05d", i))
	}
	s.reject = func(r *pb.RangeRequest) error {
		if string(r.Key) > "15" {
			return rpctypes.ErrGRPCCompacted
		}
		return nil
	}
	var out strings.Builder
	_, err := s.cluster().Export(t.Context(), &out, "", 5)
	if !errors.Is(err, browse.ErrCompacted) || out.Len() == 0 {
		t.Fatalf("wrote %d bytes: %v", out.Len(), err)
	}
	if _, err := contents(out.String(), Rename{}); err == nil {
		t.Error("the incomplete export was accepted")
	}
}

func TestFindMatchesBytesThatAreNotUTF8(t *testing.T) {
	s := &countingKV{keys: []string{"a\ufffd", "a\xfe", "a\xffb"}}
	var got []string
	testkit.Must(t, s.cluster().Find(t.Context(), []browse.Interval{browse.Prefix("")}, browse.SearchRequest{Pattern: "\xff"}, func(key string) error {
		got = append(got, key)
		return nil
	}))
	if !slices.Equal(got, []string{"a\xffb"}) {
		t.Errorf("found %q", got)
	}
}

func TestSearchResumesAtOneRevision(t *testing.T) {
	s := &countingKV{keys: []string{"a.1", "ab1", "b", "cA.1", "d.1", "da.1"}}
	q := browse.SearchQuery{Name: testkit.Value(browse.SearchRequest{Pattern: "a.1", IgnoreCase: true}.Compile())(t)}
	var got []browse.Key
	for more := true; more; {
		page := testkit.Value(browse.Search(t.Context(), s.cluster(), q, 1))(t)
		if len(page.Matches) > 1 || page.Revision != 1 {
			t.Fatalf("%+v", page)
		}
		got = append(got, page.Matches...)
		q.From, q.Revision, more = page.Next, page.Revision, page.Next != ""
	}
	if !slices.Equal(got, []browse.Key{"a.1", "cA.1", "da.1"}) {
		t.Errorf("found %q", got)
	}
}

// The work is the keys that etcd counts, and the requests. Plain paging would make the former grow
// with the square of the number of keys.
func TestScanWorkGrowsInProportionToTheKeys(t *testing.T) {
	testkit.Slow(t)
	for name, scan := range map[string]func(*countingKV) (found int){
		"export": func(s *countingKV) int { return testkit.Value(s.cluster().Export(t.Context(), io.Discard, "", 1))(t) },
		"top and restore": func(s *countingKV) (found int) {
			for _, err := range Current(RangeReader(t.Context(), s.cluster().Client, time.Minute), "") {
				testkit.Must(t, err)
				found++
			}
			return found
		},
	} {
		var small, large countingKV
		for s, n := range map[*countingKV]int{&small: 100_000, &large: 400_000} {
			for i := range n {
				s.keys = append(s.keys, fmt.Sprintf("/app/objects/key-%09d", i))
			}
			if found := scan(s); found != n {
				t.Fatalf("%s: found %d of %d keys", name, found, n)
			}
		}
		work := fmt.Sprintf("%s: %d and %d keys counted, %d and %d requests", name, small.counted, large.counted, small.requests, large.requests)
		t.Log(work)
		if large.counted > 5*small.counted || large.requests > 5*small.requests {
			t.Errorf("four times the keys take over five times the work: %s", work)
		}
	}
}
