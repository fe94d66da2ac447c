package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

func threeMembers(t *testing.T) *cluster {
	return testkit.Value(newCluster(&subject{}, t.TempDir(), clusterSize, false))(t)
}

// wantFlags compares the whole command line, because any other flag could change what is measured.
func wantFlags(t *testing.T, p *process, listen, cluster, state, more string) {
	t.Helper()
	want := fmt.Sprintf("--name %s --data-dir %s/data --listen-client-urls %s --advertise-client-urls http://%s "+
		"--listen-peer-urls %[5]s --initial-advertise-peer-urls %[5]s --initial-cluster %s --initial-cluster-state %s "+
		"--quota-backend-bytes=8589934592%s", p.Name, p.dir, listen, p.addr, p.PeerURL, cluster, state, more)
	if got := strings.Join(p.Flags(), " "); got != want {
		t.Errorf("flags:\n%s\nwant:\n%s", got, want)
	}
}

func TestEveryMembersFlagsNameAllMembers(t *testing.T) {
	c := threeMembers(t)
	all := fmt.Sprintf("m1=http://%s,m2=http://%s,m3=http://%s", c.members[0].peerAddr(), c.members[1].peerAddr(), c.members[2].peerAddr())
	learner := testkit.Value(c.members[1].newLearner(t.TempDir()))(t)
	learner.configure(false)
	wantFlags(t, learner, "http://"+learner.addr, all+",learner="+learner.PeerURL, "existing", "")
	for _, p := range c.members {
		p.configure(false)
		wantFlags(t, p, "http://"+p.addr, all, "new", "")
	}
	testkit.Must(t, c.useTLS())
	for _, p := range c.members {
		p.configure(false)
		wantFlags(t, p, "http://"+p.addr+",https://"+p.secure, strings.ReplaceAll(all, "http:", "https:"), "new", " --auto-tls --peer-auto-tls")
	}
}

func TestSingleMemberFlagsNameOnlyThatMember(t *testing.T) {
	p := testkit.Value(new(subject).with("--more").newProcess("bench", t.TempDir()))(t)
	p.configure(true)
	wantFlags(t, p, "http://"+p.addr, "bench=http://"+p.peerAddr(), "new", " --enable-pprof --more")
}

func TestSplitDoesNotModifyTheMembers(t *testing.T) {
	c := threeMembers(t)
	lead, rest := splitAt(c.members, 1)
	if lead.Name != "m2" || len(rest) != 2 || rest[0].Name != "m1" || rest[1].Name != "m3" {
		t.Errorf("leader %s, followers %v", lead.Name, rest)
	}
	for i, want := range []string{"m1", "m2", "m3"} {
		if c.members[i].Name != want {
			t.Errorf("member %d is %s now", i, c.members[i].Name)
		}
	}
}

func TestConnectionsAreSpreadOverTheMembers(t *testing.T) {
	members := threeMembers(t).members
	conns, closeAll, err := dialAll(members, 6)
	testkit.Must(t, err)
	defer closeAll()
	count := map[string]int{}
	for _, c := range conns {
		count[c.Target()]++
	}
	for _, p := range members {
		if got := count["passthrough:///"+p.addr]; got != 2 {
			t.Errorf("%d connections to %s: %v", got, p.addr, count)
		}
	}
}

func TestHangingAttemptDoesNotHideASuccess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		at, err := firstOf(t.Context(), 5*time.Millisecond, 2, func(ctx context.Context, i int) error {
			if i == 0 || time.Since(start) < 22*time.Millisecond {
				<-ctx.Done()
			}
			return ctx.Err()
		})
		if got := at.Sub(start); err != nil || got != 25*time.Millisecond {
			t.Errorf("success after %v, %v; want the first try after 22ms", got, err)
		}
	})
}

func TestAttemptsFailAfterAMinuteWithoutSuccess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		_, err := firstOf(t.Context(), time.Second, 1, func(context.Context, int) error { return errors.New("no leader") })
		if got := time.Since(start); !errors.Is(err, context.DeadlineExceeded) || got != time.Minute {
			t.Errorf("%v after %v", err, got)
		}
	})
}

func TestPacedMeasuresLatencyFromTheScheduledTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 35*time.Millisecond)
		defer cancel()
		calls := 0
		got, err := paced(ctx, time.Now(), 10*time.Millisecond, func() error {
			if calls++; calls == 1 {
				time.Sleep(15 * time.Millisecond) // the second is due meanwhile
			}
			return nil
		})
		want := []int64{int64(15 * time.Millisecond), int64(5 * time.Millisecond), 0, 0}
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("%v, %v; want %v", got, err, want)
		}
	})
}

func TestPacedStopsAtAnError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		broken := errors.New("broken")
		if _, err := paced(t.Context(), time.Now(), time.Millisecond, func() error { return broken }); !errors.Is(err, broken) {
			t.Errorf("error is %v", err)
		}
	})
}

func TestLearnerKeySpaceHasTheRequestedSize(t *testing.T) {
	if s := learnerSpace(3); s.n*s.bytes != 3<<20 {
		t.Errorf("%d values of %d bytes", s.n, s.bytes)
	}
}
