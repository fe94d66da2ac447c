package main

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/client/apiclient"
	"kvd/internal/client/keys"
	"kvd/internal/health/remedy"
	"kvd/internal/testkit/fakeetcd"
)

// The hint for a plain timeout uses the client library's last warning, or else names the flag that
// set the timeout.
func TestTimeoutHintNamesTheCause(t *testing.T) {
	for _, c := range []struct{ cause, want string }{
		{"dial tcp: address 10.0.0.1: missing port in address", "use host:port"},
		{"dial tcp: lookup tcp/2379/: unknown port", "use host:port"},
		{"connect: connection refused", "nothing is listening at 10.0.0.1"},
		{"", "within 2s; run \"kvctl doctor\" to find the cause, or increase --dial-timeout"},
	} {
		s := sessionForHints(&program{}, "10.0.0.1")
		s.LastWarning.Record(errors.New(c.cause))
		if hint := s.hintForTimeout(context.DeadlineExceeded, "dial-timeout", 2*time.Second); !strings.Contains(hint, c.want) {
			t.Errorf("%q: %q", c.cause, hint)
		}
	}
}

// sessionForHints returns a session that has not connected or logged a warning yet.
func sessionForHints(p *program, endpoints ...string) *session {
	s := newSession(p)
	s.Spec, s.LastWarning = &clientv3.ConfigSpec{Endpoints: endpoints}, &apiclient.LastWarning{}
	return s
}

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

func TestTheCommandsOfAHintGetTheConnectionFlags(t *testing.T) {
	p := &program{shell: remedy.Shell{ClusterFlags: []string{"--endpoints=a:1"}, CredentialFlags: []string{"--cacert=ca"}}}
	const want = `see the changes with "kvctl --endpoints=a:1 --cacert=ca history --diff -- $'-k\xff'", ` +
		`save with "kvctl --endpoints=a:1 --cacert=ca put --file /f --lease a -- $'-k\xff'", and then delete the file`
	if got := p.unsavedHint("-k\xff", &keys.UnsavedError{File: "/f", Lease: 10}); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestAUsersTextIsNotEdited(t *testing.T) {
	const file = "notes on kvctl import.json"
	if r := runWith([]string{"TERMINAL=1"}, "", []string{"--endpoints=127.0.0.1:1", "import", file}); !strings.Contains(r.errs, file) {
		t.Errorf("%+v", r)
	}
}

func TestPrefixFlagHasAHintWhereThePrefixIsAnArgument(t *testing.T) {
	for _, name := range []string{"ls", "export", "locks"} {
		if r := runWith([]string{"TERMINAL=1"}, "", []string{name, "--prefix", "a/"}); !strings.Contains(r.errs, "kvctl "+name+" PREFIX") {
			t.Errorf("%+v", r)
		}
	}
}
