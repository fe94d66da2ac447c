package replica

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

// Tools that parse etcd's logs count these lines.

func TestFinishedCompactionIsLogged(t *testing.T) {
	var out strings.Builder
	h := newTestMember(t)
	h.logged = &out
	compacting(t, h, func(_ *testing.T, r *runningMember) {
		for r.View().Swept < r.View().Keys.Compacted() {
			time.Sleep(sweepPause)
		}
	})
	if n := strings.Count(out.String(), `msg="finished scheduled compaction" compact-revision=501 took=`); n != 1 {
		t.Errorf("%d times in\n%s", n, &out)
	}
}

func TestPausedLeaderLogsLateHeartbeat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		synctest.Wait() // No other goroutine uses the logger now.
		var out strings.Builder
		said := make(chan string, 1)
		testkit.Must(t, leader.inbox.queueCall(func(l *loop) {
			log := l.health.logger
			l.health.logger = slog.New(slog.NewTextHandler(&out, nil))
			l.health.lastRound = l.now.Add(-time.Minute)
			l.health.detectPause()
			l.health.logger = log
			said <- out.String()
		}))
		if line := <-said; !strings.Contains(line, "leader failed to send out heartbeat on time") {
			t.Errorf("it says %q", line)
		}
	})
}
