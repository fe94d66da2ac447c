package daemon

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3"

	"kvd/internal/replica"
	"kvd/internal/testkit"
)

// clusterOf starts n members whose peer URLs have the given scheme.
func clusterOf(t *testing.T, n int, scheme string, more ...string) []*instance {
	t.Helper()
	var urls, initial []string
	for i := range n {
		urls = append(urls, scheme+"://"+testkit.FreeAddress(t))
		initial = append(initial, fmt.Sprintf("m%d=%s", i, urls[i]))
	}
	var all []*instance
	for i := range n {
		all = append(all, run(t, Inputs{Config: configured(t, append([]string{
			fmt.Sprintf("--name=m%d", i), "--data-dir=" + t.TempDir(),
			"--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1",
			"--listen-peer-urls=" + urls[i], "--initial-advertise-peer-urls=" + urls[i],
			"--initial-cluster=" + strings.Join(initial, ","), "--heartbeat-interval=100", "--election-timeout=2000",
		}, more...)...)}))
	}
	for _, d := range all {
		d.log.wait(t, "ready to serve client requests", 0)
	}
	return all
}

// TestClusterFormsWithEachKindOfPeerConnection runs a cluster with each kind of peer connection.
func TestClusterFormsWithEachKindOfPeerConnection(t *testing.T) {
	t.Parallel()
	a := testkit.NewCA(t)
	a.Issue("peer")
	for name, c := range map[string]struct {
		scheme string
		args   []string
	}{
		"plain": {"http", nil},
		"certificates from a CA": {"https", []string{
			"--peer-cert-file=" + a.File("peer.crt"), "--peer-key-file=" + a.File("peer.key"),
			"--peer-trusted-ca-file=" + a.CertFile, "--peer-client-cert-auth", "--peer-cert-allowed-cn=peer",
		}},
		"certificates of their own": {"https", []string{"--peer-auto-tls"}},
	} {
		t.Run(name, func(t *testing.T) {
			// Self-signed certificates use P-521. The race detector makes their handshakes so slow that they time out on
			// a busy machine. The case with a CA runs the same goroutines.
			if slices.Contains(c.args, "--peer-auto-tls") {
				testkit.Slow(t)
			}
			t.Parallel()
			all := clusterOf(t, 3, c.scheme, c.args...)
			// Start scripts wait for this line.
			all[0].log.wait(t, "established TCP streaming connection with remote peer", 0)
			for i, d := range all {
				key := fmt.Sprint("k", i)
				c := d.dial(t)
				// On a busy machine, the leader may change.
				testkit.Eventually(t, "a put succeeds", func() bool { return put(t, c, key, "v") == nil })
				for _, other := range all {
					if got := get(t, other.dial(t), key); got != "v" {
						t.Errorf("%s is %q at another member", key, got)
					}
				}
			}
		})
	}
}

// A leader that stops transfers leadership before it exits, so clients do not wait for an election.
func TestStoppingLeaderTransfersLeadership(t *testing.T) {
	all := clusterOf(t, 3, "http", "--election-timeout=10000")
	leader := leaderOf(t, all)
	testkit.Must(t, all[leader].stop(t))
	next, last := all[(leader+1)%3], all[(leader+2)%3]
	logsAtExit := next.log.String() + last.log.String()
	successor := field(all[leader].log.wait(t, "transferred leadership", 0), "to")
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	term := testkit.Value(next.dial(t).Put(ctx, "k", "v"))(t).Header.RaftTerm
	// The term of the put began at the old leader's request, and before the old leader exited.
	testkit.Contains(t, logsAtExit, "received MsgTimeoutNow", fmt.Sprintf("%s became leader at term %d", successor, term))
}

func TestStoppingLeaderWaitsOnlyWhileItsTransferCanSucceed(t *testing.T) {
	const change, limit = 2 * time.Second, 7 * time.Second
	leading := replica.Status{Member: 1, Leader: 1, Term: 5, State: raft.StateLeader}
	for name, c := range map[string]struct {
		after replica.Status
		want  time.Duration
	}{
		"it still leads":             {leading, limit},
		"it has lost quorum":         {replica.Status{Member: 1, Term: 5}, change},
		"another member leads":       {replica.Status{Member: 1, Leader: 3, Term: 6}, change},
		"a candidate needs its vote": {replica.Status{Member: 1, Term: 6}, change + time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), limit)
			defer cancel()
			began := time.Now()
			awaitStepDown(ctx, func() replica.Status {
				if time.Since(began) < change {
					return leading
				}
				return c.after
			}, leading.Term, time.Second)
			if took := time.Since(began); took != c.want {
				t.Errorf("%s: waited %v, want %v", name, took, c.want)
			}
		})
	}
}

// The leader of a two-member cluster is removed, and the other member continues as a single-member
// cluster.
func TestARemovedLeaderLeavesTheLastVoterServing(t *testing.T) {
	t.Parallel()
	all := clusterOf(t, 2, "http", "--election-timeout=1000")
	leader := leaderOf(t, all)
	c, last := all[leader].dial(t), all[1-leader].dial(t)
	// On a busy machine, the leader may change.
	testkit.Eventually(t, "a put succeeds", func() bool { return put(t, c, "k", "v") == nil })
	members := testkit.Value(c.MemberList(t.Context()))(t)
	// Removal is rejected while the members have only just connected.
	testkit.Eventually(t, "the leader is removed", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		_, err := c.MemberRemove(ctx, members.Header.MemberId)
		select {
		case <-all[leader].ended: // The response may have been lost.
			return true
		default:
			return err == nil
		}
	})
	testkit.Must(t, all[leader].wait(t))
	// Proposals that were in flight to the removed leader are lost.
	testkit.Eventually(t, "the last member takes a put", func() bool { return put(t, last, "k", "w") == nil })
	if got := get(t, last, "k"); got != "w" {
		t.Errorf("k is %q", got)
	}
}

// leaderOf returns the index of the leader in all.
func leaderOf(t *testing.T, all []*instance) (leader int) {
	t.Helper()
	leader = -1
	testkit.Eventually(t, "a member leads", func() bool {
		for i, d := range all {
			if d.metrics(t)["etcd_server_is_leader"] == 1 {
				leader = i
			}
		}
		return leader >= 0
	})
	return leader
}
