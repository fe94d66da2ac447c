package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/bootstrap"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestOnlyAQuorumDuringTheRecoveryCounts(t *testing.T) {
	const recovery = 3
	for _, tc := range []struct {
		name string
		seen []int // the seconds at which the member had quorum
		now  int
		// want applies if the peer reports the time, and wantUndated if it was only connected then.
		want, wantUndated bool
	}{
		{"never had quorum", nil, 100, false, false},
		{"has just started", []int{4, 5, 6}, 6, false, false},
		{"started long ago, but after the recovery", []int{4, 8, 12, 16}, 16, false, false},
		{"has had it all along", []int{0, 2, 4, 6}, 6, true, true},
		{"is in an election", []int{0, 2, 4, 6}, 10, true, true},
		{"has been stalled since", []int{0, 2, 4, 6}, 12, true, false},
		{"lost it only afterward", []int{0, 2, 4, 6, 20, 40}, 41, true, false},
		{"lost it before, and regained it long ago", []int{0, 2, 20, 23, 26}, 26, false, false},
	} {
		start := time.Now()
		at := func(second int) time.Time { return start.Add(time.Duration(second) * time.Second) }
		history := quorumHistory{tolerance: 5 * time.Second}
		for _, second := range tc.seen {
			history.extend(at(second))
		}
		if got := history.covers(recoveryEvidence{reported: at(recovery)}, at(tc.now)); got != tc.want {
			t.Errorf("a member that %s: covers = %t", tc.name, got)
		}
		for _, wrong := range []time.Time{{}, at(-1000), at(1)} {
			if got := history.covers(recoveryEvidence{reported: wrong, after: at(recovery)}, at(tc.now)); got != tc.wantUndated {
				t.Errorf("a member that %s: covers = %t with the reported time %v", tc.name, got, wrong)
			}
		}
	}
}

// newRecoveredHosts returns three stopped hosts, of which the last has been recovered.
func newRecoveredHosts(t *testing.T) *threeHosts {
	t.Helper()
	h := newThreeHosts(t)
	all := h.start(t, 0, 1, 2)
	writeKey(t, all[2], "before")
	stopAll(t, all) // A member is not forced while it can reach a quorum.
	forced := h.run(t, 2, "--force-new-cluster")
	forced.ready(t)
	testkit.Must(t, forced.stop(t))
	return h
}

// runOldMembers runs the two members that the recovery has removed, until they have quorum. With a
// shorter election timeout, a busy machine could interrupt that quorum, and they would exit.
func (h *threeHosts) runOldMembers(t *testing.T, args ...string) (old []*instance) {
	t.Helper()
	for i := range 2 {
		d := h.run(t, i, append(args, "--election-timeout=3000", "--log-level=debug")...)
		d.level.SetLevel(slog.LevelDebug)
		old = append(old, d)
	}
	for _, d := range old {
		d.log.wait(t, "this member will dispute a later recovery, provided that it has kept its quorum", 0)
	}
	return old
}

// runOriginalSide is like runOldMembers, but dates the recovery as if they had been running during it.
func (h *threeHosts) runOriginalSide(t *testing.T, args ...string) []*instance {
	t.Helper()
	old := h.runOldMembers(t, args...)
	record := testkit.Value(h.paths(t, 2).ReadRecovery())(t)
	if record.Time.IsZero() {
		t.Fatal("the recovery has not recorded its time")
	}
	record.Time = time.Now()
	testkit.Must(t, h.paths(t, 2).WriteRecovery(record))
	return old
}

func TestMembersThatFormedAQuorumAfterTheRecoveryExitOnContact(t *testing.T) {
	t.Parallel()
	h := newRecoveredHosts(t)
	old := h.runOldMembers(t)
	h.start(t, 2)
	for _, d := range old {
		_ = d.wait(t) // The result depends on whether the member had finished starting.
		testkit.Contains(t, d.log.String()+fmt.Sprint(d.err), "reported by m2")
	}
}

func (h *threeHosts) paths(t *testing.T, i int) bootstrap.Paths {
	o := identityOptions(h.config(t, i))
	return o.Paths()
}

func wantRemoved(t *testing.T, d *instance) {
	t.Helper()
	if _, removed := errors.AsType[*RemovedError](d.wait(t)); !removed {
		t.Fatalf("the member exited with %v", d.err)
	}
	if _, served, _ := d.log.find("now serving peer/client/metrics", 0); served {
		t.Error("the member served clients before it exited")
	}
}

// wantSplit waits for the notice of a split brain, which describes the two sides.
func wantSplit(t *testing.T, d *instance, here, there string) {
	t.Helper()
	want := fmt.Sprintf("this side has %s, and a separate cluster has %s; choose the side", here, there)
	testkit.Eventually(t, "the member reports: "+want, func() bool { return strings.Contains(d.log.String(), want) })
}

func TestRemovedMembersThatStartTogetherExit(t *testing.T) {
	t.Parallel()
	h := newRecoveredHosts(t)
	h.start(t, 2)
	for _, d := range []*instance{h.run(t, 0), h.run(t, 1)} {
		wantRemoved(t, d)
		testkit.Contains(t, d.err.Error(), "reported by m2", "Split brain")
	}
}

func TestAStartingMemberServesNoClientBeforeASlowPeerHasResponded(t *testing.T) {
	t.Parallel()
	h := newRecoveredHosts(t)
	asked, respond := make(chan struct{}, 100), make(chan struct{})
	slow := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, "/raft/stream/") {
			asked <- struct{}{}
			<-respond
		}
		w.Header().Set("X-Server-Version", member.EtcdVersion)
		w.WriteHeader(http.StatusGone)
	})}
	go slow.Serve(testkit.Value(net.Listen("tcp", strings.TrimPrefix(h.urls[2], "http://")))(t))
	defer slow.Close()
	// The long timeouts keep the slow peer from counting as down on a busy machine.
	d := h.run(t, 0, "--election-timeout=20000", "--raft-read-timeout=1m")
	<-asked
	<-asked
	close(respond)
	wantRemoved(t, d)
}

func TestMembersThatKeptTheirQuorumDisputeTheirRemoval(t *testing.T) {
	t.Parallel()
	h := newRecoveredHosts(t)
	began := time.Now()
	old := h.runOriginalSide(t)
	writeKey(t, old[0], "old")
	forced := h.start(t, 2)[0]
	wantSplit(t, forced, "m2 (revision 2)", "m0, m1 (revision 3)")
	for _, d := range old {
		wantSplit(t, d, "m0, m1 (revision 3)", "m2 (revision 2)")
	}
	writeKey(t, old[1], "after")

	// The leader sends 10 heartbeats per second, and about 5 more for the checks of the quorum.
	var failures float64
	for _, d := range old {
		for name, value := range d.metrics(t) {
			if strings.HasPrefix(name, "etcd_network_peer_sent_failures_total") {
				failures += value
			}
		}
	}
	if rate := failures / time.Since(began).Seconds(); rate == 0 || rate > 30 {
		t.Errorf("the recovered member was sent %.0f messages per second", rate)
	}

	stopAll(t, old)
	old = h.start(t, 0, 1) // They remember that they had quorum.
	wantSplit(t, old[1], "m0, m1 (revision 4)", "m2 (revision 2)")

	testkit.Must(t, old[1].stop(t))
	testkit.Eventually(t, "the recovered member withdraws its notice", func() bool {
		_, _, metrics := httpGet(t, "http://"+forced.client(t)+"/metrics")
		return strings.Contains(metrics, `kvd_self_healing{mechanism="split-brain",state="blocked"} 0`)
	})
}

func TestTheOtherSideOfASplitIsNotTakenForCorrupt(t *testing.T) {
	t.Parallel()
	h := newRecoveredHosts(t)
	old := h.runOriginalSide(t, "--corrupt-check-time=200ms")
	writeKey(t, h.start(t, 2)[0], "recovered")
	// A slow check delays the next one by many times its duration, so the test waits for only one.
	testkit.Eventually(t, "a check has met the recovered member, and has ended", func() bool {
		return slices.ContainsFunc(old, func(d *instance) bool {
			_, after, _ := strings.Cut(d.log.String(), errSeparateCluster.Error())
			return strings.Contains(after, "finished peer corruption check")
		})
	})
	stopAll(t, old) // The check logs its end before its verdict.
	if strings.Contains(old[0].log.String()+old[1].log.String(), "raising the CORRUPT alarm") {
		t.Fatal("the recovered member was taken for corrupt")
	}
}

func TestASplitStaysReportedAfterTheRecoveredMemberWasRemoved(t *testing.T) {
	t.Parallel()
	h := newRecoveredHosts(t)
	old := h.start(t, 0, 1)
	client := old[0].dial(t)
	for _, m := range testkit.Value(client.MemberList(t.Context()))(t).Members {
		if m.Name == "m2" {
			testkit.Retry(t, "remove m2", func(ctx context.Context) error {
				_, err := client.MemberRemove(ctx, m.ID)
				return err
			})
		}
	}
	writeKey(t, old[1], "old") // Both members have now applied the removal.
	stopAll(t, old)

	all := h.start(t, 0, 1, 2)
	wantSplit(t, all[0], "m0, m1 (revision 3)", "m2 (revision 2)")
	wantSplit(t, all[1], "m0, m1 (revision 3)", "m2 (revision 2)")
	wantSplit(t, all[2], "m2 (revision 2)", "m0, m1 (revision 3)")
}

// The recovered member's request may have waited at the address of a host that has joined it meanwhile.
func TestAConnectedPeerIsNotTheOtherSideOfASplit(t *testing.T) {
	t.Parallel()
	const connected, cutOff = 1, 2
	peers := map[member.ID]time.Time{connected: time.Now()}
	w := &splitBrainWatch{activeSince: func(id member.ID) time.Time { return peers[id] }}
	for survivor, want := range map[member.ID]bool{connected: false, cutOff: true, 0: true} {
		w.lastSeen.Store(&seenSide{peer.Side{Survivor: survivor}, time.Now()})
		if got := w.otherSide() != nil; got != want {
			t.Errorf("the side of %v counts as the other one: %v, want %v", survivor, got, want)
		}
	}
}

func TestARecoveredMemberStopsLookingForItsFormerMembers(t *testing.T) {
	t.Parallel()
	h := newRecoveredHosts(t)
	wantFormer := func(n int) {
		t.Helper()
		testkit.Eventually(t, fmt.Sprintf("%d former members remain", n), func() bool {
			return len(testkit.Value(h.paths(t, 2).ReadRecovery())(t).Former) == n
		})
	}
	wantFormer(2)
	record := testkit.Value(h.paths(t, 2).ReadRecovery())(t)
	record.Time = record.Time.AddDate(-1, 0, 0) // Time alone is no reason to stop.
	testkit.Must(t, h.paths(t, 2).WriteRecovery(record))
	forced := h.start(t, 2)[0]
	h.wipe(t, 0)
	h.run(t, 0, "--initial-cluster=m0="+h.urls[0]).ready(t) // an unrelated cluster
	wantFormer(1)
	testkit.Must(t, forced.stop(t))
	if strings.Contains(forced.log.String(), "split-brain") {
		t.Error("an unrelated cluster was reported as a split brain")
	}
	h.start(t, 2)
	h.wipe(t, 1)
	h.run(t, 1, "--initial-cluster=m1="+h.urls[1]).ready(t)
	wantFormer(0)
	if testkit.Value(h.paths(t, 2).ReadRecovery())(t).Time.IsZero() {
		t.Error("the record was deleted, so the member would trust the successors of its former members")
	}
}

func TestWritesOfAFormerMemberAreReportedUntilTheyAreDismissed(t *testing.T) {
	t.Parallel()
	h := newRecoveredHosts(t)
	isReported := func(d *instance) bool { return d.metrics(t)[`kvd_symptom{kind="writes-left-behind"}`] == 1 }
	stopAll(t, h.start(t, 0, 1)) // An election is no write.
	forced := h.start(t, 2)[0]
	wantRemoved(t, h.run(t, 0))
	if isReported(forced) {
		t.Fatal("a member without newer writes is reported")
	}
	testkit.Must(t, forced.stop(t))

	old := h.start(t, 0, 1)
	writeKey(t, old[0], "left")
	id := testkit.Value(old[0].dial(t).MemberList(t.Context()))(t).Header.MemberId
	stopAll(t, old)
	forced = h.start(t, 2)[0]
	wantRemoved(t, h.run(t, 0))
	testkit.Contains(t, forced.log.String(), "the former member m0", h.urls[0], "has writes that this cluster lacks")
	testkit.Must(t, forced.stop(t))
	forced = h.start(t, 2)[0]
	if !isReported(forced) {
		t.Fatal("a restart has ended the report")
	}

	testkit.Value(forced.dial(t).MemberRemove(t.Context(), id))(t)
	wantRemoved(t, h.run(t, 0))
	if isReported(forced) {
		t.Error("the member is reported after it was dismissed")
	}
}
