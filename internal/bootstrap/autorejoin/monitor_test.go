package autorejoin

import (
	"context"
	"testing"
	"time"

	"kvd/internal/member"
)

func TestBlockedIsReportedOnlyOnceItHasLasted(t *testing.T) {
	t.Parallel()
	var p patience
	now := time.Now()
	for i, step := range []struct {
		after         time.Duration
		decided, want Action
	}{
		{0, Blocked, Wait},
		{blockedAfter / 2, Blocked, Wait},
		{blockedAfter / 2, Blocked, Blocked},
		{waitingFor + 1, Blocked, Wait},
		{blockedAfter / 2, Record, Record},
		{blockedAfter / 2, Blocked, Wait},
	} {
		now = now.Add(step.after)
		if got := p.temper(Decision{Action: step.decided}, now).Action; got != step.want {
			t.Errorf("step %d: got %s, want %s", i, got, step.want)
		}
	}
}

func TestAHelperReportsOnlyAMemberThatStillWaits(t *testing.T) {
	t.Parallel()
	cluster := &memoryCluster{state: wiped().Peers[0]}
	m := &monitor{Helper: &Helper{Host: &Host{MaxLearners: 1}, Cluster: cluster}}
	permit := func(*Intent) bool { return true }
	elsewhere := request{Self: Self{Name: "c", PeerURLs: urlsOf("c"), BuiltinCA: true, Advertised: urlsOf("copy")}}
	abandoned, cancel := context.WithCancel(t.Context())
	cancel()
	m.serve(abandoned, elsewhere, permit)
	m.serve(t.Context(), request{}, permit)
	if m.waiting.Reason != "" {
		t.Errorf("after an abandoned request and a probe: %+v", m.waiting)
	}

	m.serve(t.Context(), elsewhere, permit)
	m.report(Decision{}, cluster.State())
	if m.waiting.Action != Wait {
		t.Errorf("while the member waits: %+v", m.waiting)
	}
	cluster.state.Members[2].ID, cluster.state.Connected = 9, []member.ID{1, 2, 9}
	m.report(Decision{}, cluster.State())
	if m.waiting.Reason != "" {
		t.Errorf("after it has rejoined: %+v", m.waiting)
	}
}
