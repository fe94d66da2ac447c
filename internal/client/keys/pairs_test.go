package keys

import (
	"fmt"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

func unavailable(*pb.RangeRequest) (*pb.RangeResponse, error) {
	return nil, status.Error(codes.Unavailable, "gone")
}

func TestCurrentSurvivesOversizedPagesAndCompactions(t *testing.T) {
	all := fakeetcd.Keys{}
	for i := range 900 {
		all[fmt.Sprint(i)] = "x"
	}
	rejected := 0
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		switch {
		case r.Limit > 100:
			return nil, status.Error(codes.ResourceExhausted, "too large")
		case r.Revision > 0 && rejected < 3:
			rejected++
			return nil, rpctypes.ErrGRPCCompacted
		}
		return all.Range(r)
	}
	n := 0
	for _, err := range Current(read, "") {
		testkit.Must(t, err)
		n++
	}
	if n != len(all) || rejected != 3 {
		t.Errorf("%d keys of %d, %d rejections", n, len(all), rejected)
	}
	broken := 0
	for kv, err := range Current(unavailable, "") {
		if kv != nil || err == nil {
			t.Errorf("%v, %v", kv, err)
		}
		broken++
	}
	if broken != 1 {
		t.Errorf("%d errors", broken)
	}
}

func TestPairsMatchKeysAcrossPages(t *testing.T) {
	then, now := fakeetcd.Keys{}, fakeetcd.Keys{}
	for i := range 1300 {
		then[fmt.Sprint(i)], now[fmt.Sprint(i)] = "same", "same"
	}
	then["7"], then["50-gone"], now["!"], now["60-added"], now["zebra"] = "old", "1", "2", "3", "4"
	var got []string
	for pair, err := range Pairs(Current(then.Range, ""), Current(now.Range, "")) {
		if err != nil || pair.Old == nil || pair.New == nil || pair.Changed() {
			got = append(got, fmt.Sprintf("%s>%s %v", pair.Old.GetKey(), pair.New.GetKey(), err))
		}
	}
	if want := []string{">! <nil>", "50-gone> <nil>", ">60-added <nil>", "7>7 <nil>", ">zebra <nil>"}; !slices.Equal(got, want) {
		t.Errorf("%q, want %q", got, want)
	}
}

// A page that cannot be read must not be mistaken for the end of the keys, because all later keys
// would be missing.
func TestNoKeyIsMissingBecauseOfAnError(t *testing.T) {
	all := fakeetcd.Keys{}
	for i := range 100 {
		all[fmt.Sprint(i)] = "x"
	}
	pages := 0
	now := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		if pages++; pages > 1 {
			return unavailable(r)
		}
		return all.Range(r)
	}
	var failed error
	for pair, err := range Pairs(Current(all.Range, ""), Current(now, "")) {
		if failed = err; err == nil && (pair.Old == nil || pair.New == nil) {
			t.Errorf("%v", pair)
		}
	}
	if status.Code(failed) != codes.Unavailable {
		t.Errorf("it ends with %v", failed)
	}
}
