package autorejoin

import (
	"context"
	"testing"
	"time"

	"kvd/internal/state/member"
)

func TestBlockedStateIsReportedAfterDelay(t *testing.T) {
	t.Parallel()
	var p blockedDelay
	now := time.Now()
	for i, step := range []struct {
		after         time.Duration
		decided, want action
	}{
		{0, actionBlocked, actionWait},
		{blockedAfter / 2, actionBlocked, actionWait},
		{blockedAfter / 2, actionBlocked, actionBlocked},
		{waitingTimeout + 1, actionBlocked, actionWait},
		{blockedAfter / 2, actionRecord, actionRecord},
		{blockedAfter / 2, actionBlocked, actionWait},
	} {
		now = now.Add(step.after)
		if got := p.apply(decision{Action: step.decided}, now).Action; got != step.want {
			t.Errorf("step %d: got %s, want %s", i, got, step.want)
		}
	}
}

func TestHelperReportsOnlyAMemberThatStillWaits(t *testing.T) {
	t.Parallel()
	cluster := &memoryCluster{state: wiped().Peers[0]}
	m := &monitor{Helper: &Helper{Host: &Host{}, Cluster: cluster}}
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
	m.report(decision{}, cluster.State())
	if m.waiting.Action != actionWait {
		t.Errorf("while the member waits: %+v", m.waiting)
	}
	cluster.state.Members[2].ID, cluster.state.Connected = 9, []member.ID{1, 2, 9}
	m.report(decision{}, cluster.State())
	if m.waiting.Reason != "" {
		t.Errorf("after it has rejoined: %+v", m.waiting)
	}
}
