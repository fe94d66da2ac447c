package main

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/client/apiclient"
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
