package main

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit/fakeetcd"
)

// Requests rotate among the endpoints, and one may not have a revision that another has already
// returned.
func TestTopContinuesAtALaggingMember(t *testing.T) {
	a, _ := newFakes(t)
	a.late, a.Keys = true, fakeetcd.Keys{}
	for i := range 501 { // several pages
		a.Keys[fmt.Sprintf("%04d", i)] = ""
	}
	if r := runInProcess(t, exchange{}, []string{"top", "--time=0", "--endpoints", a.addr}); r.code != 0 || !strings.Contains(r.out, "(501 keys") {
		t.Errorf("%+v", r)
	}
}

// unwatchable is a member that never creates a watch, like a restarted member without quorum.
type unwatchable struct{ fake }

func (*unwatchable) Watch(s pb.Watch_WatchServer) error {
	<-s.Context().Done()
	return nil
}

func TestTopShowsTheKeysOfAMemberThatCreatesNoWatch(t *testing.T) {
	t.Parallel()
	m := &unwatchable{}
	m.Keys = fakeetcd.Keys{"a": "", "b": ""}
	address := fakeetcd.Start(t, m).Addr
	var r result
	for _, limit := range retryTimeouts {
		r = runInProcess(t, exchange{}, []string{"top", "--endpoints", address, "--command-timeout", limit})
		if r.code == 0 && strings.Contains(r.out, "(2 keys") && strings.Contains(r.errs, "writes are not shown") {
			return
		}
	}
	t.Errorf("%+v", r)
}

func TestTopEscapesOnlyUnprintableBytes(t *testing.T) {
	for key, want := range map[string]string{"a/b": "a/b", "山\u3000田": "山\u3000田", "a\x1b\xff": `a\x1b\xff`} {
		if got := (topView{}).name(key); got != want {
			t.Errorf("%q is shown as %s, not %s", key, got, want)
		}
	}
}
