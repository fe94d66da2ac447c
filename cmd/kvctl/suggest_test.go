package main

import (
	"context"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/client/keys"
	"kvd/internal/testkit/fakeetcd"
)

// denyingMember accepts any login, and denies every read.
type denyingMember struct{ loginMember }

func (*denyingMember) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return nil, rpctypes.ErrGRPCPermissionDenied
}

func TestDeniedScanSuggestsAPrefixAtTheSameCluster(t *testing.T) {
	at := fakeetcd.Start(t, &denyingMember{}).Addr
	for line, want := range map[string]string{"ls": "ls PREFIX", "locks": "locks PREFIX", "find a": "find --prefix PREFIX PATTERN"} {
		r := runWith([]string{"TERMINAL=1"}, "", append(strings.Fields(line), "--endpoints", at))
		if !strings.Contains(r.errs, `"kvctl --endpoints=`+at+" "+want+`"`) {
			t.Errorf("%s: %+v", line, r)
		}
	}
	r := runWith([]string{"TERMINAL=1", "ETCDCTL_ENDPOINTS=" + at}, "", []string{"export", "a", "--user=alice:secret"})
	if !strings.Contains(r.errs, `"ETCDCTL_ENDPOINTS=`+at+` kvctl --user=alice export PREFIX"`) {
		t.Errorf("%+v", r)
	}
}

func TestOnlyCommandsForTheClusterGetTheConnectionFlags(t *testing.T) {
	w := connectionWords{flags: []string{"--endpoints=a:1", "--cacert=ca"}}
	for message, want := range map[string]string{
		`so kvctl did not log in; run "sudo kvctl status" or "kvctl options"`: "",
		`kvctl endpoint hashkv on each member's host, or "kvctl doctor" on b`: "",
		`kvctl cluster invite, then kvd cluster join TOKEN on the host`:       `kvctl --endpoints=a:1 --cacert=ca cluster invite, then kvd cluster join TOKEN on the host`,
		`kvctl compaction 7; then kvctl defrag --endpoints=b:1`:               `kvctl --endpoints=a:1 --cacert=ca compaction 7; then kvctl --cacert=ca defrag --endpoints=b:1`,
		unsavedHint("-k\xff", &keys.UnsavedError{File: "/f", Lease: 10}): `see the changes with "kvctl --endpoints=a:1 --cacert=ca history --diff -- $'-k\xff'", ` +
			`save with "kvctl --endpoints=a:1 --cacert=ca put --file /f --lease a -- $'-k\xff'", and then delete the file`,
	} {
		if want == "" {
			want = message
		}
		if got := w.addTo(message); got != want {
			t.Errorf("got  %s\nwant %s", got, want)
		}
	}
}

func TestPrefixFlagHasAHintWhereThePrefixIsAnArgument(t *testing.T) {
	for _, name := range []string{"ls", "export", "locks"} {
		if r := runWith([]string{"TERMINAL=1"}, "", []string{name, "--prefix", "a/"}); !strings.Contains(r.errs, "kvctl "+name+" PREFIX") {
			t.Errorf("%+v", r)
		}
	}
}
