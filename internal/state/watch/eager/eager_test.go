package eager

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// countingStream counts its notifications.
type countingStream struct {
	watchers, notified int
	isBlocked          bool
}

func (s *countingStream) ProgressWatchers() int { return s.watchers }

func (s *countingStream) NotifyProgress() bool {
	if !s.isBlocked {
		s.notified++
	}
	return !s.isBlocked
}

// withNotifier runs f in fake time. It holds the notifier's lock, except while f sleeps.
func withNotifier(t *testing.T, f func(n *Notifier, sleep func(time.Duration))) {
	synctest.Test(t, func(*testing.T) {
		var mu sync.Mutex
		mu.Lock()
		defer mu.Unlock()
		f(NewNotifier(&mu), func(d time.Duration) {
			mu.Unlock()
			time.Sleep(d)
			synctest.Wait()
			mu.Lock()
		})
	})
}

func (s *countingStream) want(t *testing.T, when string, notified int) {
	t.Helper()
	if s.notified != notified {
		t.Errorf("%s: %d notifications, want %d", when, s.notified, notified)
	}
}

func TestRevisionsAreReportedOnlyDuringTheWindow(t *testing.T) {
	withNotifier(t, func(n *Notifier, sleep func(time.Duration)) {
		s := &countingStream{watchers: 1}
		n.Advanced()
		n.Requested(s)
		sleep(Window / 2)
		s.want(t, "without a new revision", 0)
		n.Advanced()
		s.want(t, "at the first revision", 1)
		n.Advanced()
		n.Advanced()
		s.want(t, "directly after two more", 1)
		sleep(Spacing)
		s.want(t, "after the pause", 2)
		n.Requested(s)
		sleep(Window)
		n.Advanced()
		s.want(t, "at the end of the extended window", 3)
		sleep(time.Second)
		n.Advanced()
		s.want(t, "after the window", 3)
	})
}

func TestCostIsBoundedAtAnyWriteRate(t *testing.T) {
	const duration = 4 * time.Second
	for _, c := range []struct {
		streams, watchers int
		pause             time.Duration
	}{{1, 1, Spacing}, {7, 1, 49 * Spacing}, {200, 1, Window}, {2, 4 * watchersPerStream, 100 * Spacing}} {
		withNotifier(t, func(n *Notifier, sleep func(time.Duration)) {
			streams := make([]countingStream, c.streams)
			for i := range streams {
				streams[i].watchers = c.watchers
			}
			for end := time.Now().Add(duration); time.Now().Before(end); sleep(Spacing / 8) {
				for i := range streams {
					n.Requested(&streams[i])
				}
				n.Advanced()
			}
			for i := range streams {
				streams[i].want(t, "under steady writes", 1+int(duration/c.pause))
			}
		})
	}
}

// kube-apiserver reads each of its resources about once a minute, which adds up to one request per second.
func TestRareRequestsLeaveTheRoundsToAStreamThatIsReadOften(t *testing.T) {
	const seconds, writesPerSecond = 60, 60
	withNotifier(t, func(n *Notifier, sleep func(time.Duration)) {
		often := &countingStream{watchers: 1}
		for range seconds {
			n.Requested(&countingStream{watchers: 1})
			for range writesPerSecond {
				n.Requested(often)
				n.Advanced()
				sleep(time.Second / writesPerSecond)
			}
		}
		often.want(t, "beside one rare request per second", seconds*writesPerSecond)
	})
}

func TestBlockedStreamIsRetriedWithoutANewRevision(t *testing.T) {
	withNotifier(t, func(n *Notifier, sleep func(time.Duration)) {
		s := &countingStream{watchers: 1, isBlocked: true}
		n.Requested(s)
		n.Advanced()
		sleep(Window / 4)
		s.isBlocked = false
		sleep(Window / 4)
		s.want(t, "once it is unblocked", 1)

		s.isBlocked = true
		n.Advanced()
		n.Remove(s)
		if n.timer != nil {
			t.Error("the timer outlives the last stream")
		}
	})
}

func TestModeFollowsTheMetadata(t *testing.T) {
	for _, c := range []struct {
		value, agent string
		want         Mode
	}{
		{"", "grpc-go/1.83.2", Plain}, {"off", "grpc-go/1.83.2", Off}, {"", ProxyAgent + "A", Off}, {"marked", ProxyAgent + "A", Marked},
	} {
		sent := map[string][]string{Key: {c.value}, "user-agent": {c.agent}}
		if got := ModeOf(t.Context(), func(_ context.Context, key string) []string { return sent[key] }); got != c.want {
			t.Errorf("%v: got %s, want %s", sent, got, c.want)
		}
	}
}
