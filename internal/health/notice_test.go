package health

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestARepeatedReasonIsAnnouncedOnceAndAnActionExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var announced []Notice
		b := NewBoard(func(n Notice) { announced = append(announced, n) })
		waiting, acted, blocked := Notice{Autopilot, Waiting, "no quorum"}, Notice{Autopilot, Acted, "replaced b"}, Notice{LeaderPriority, Blocked, "c runs etcd"}
		for _, n := range []Notice{waiting, waiting, acted, blocked, blocked} {
			b.Post(n.Mechanism, n.State, n.Text)
		}
		if want := []Notice{waiting, acted, blocked}; !slices.Equal(announced, want) {
			t.Errorf("announced %v, want %v", announced, want)
		}
		if got, want := b.Current(), []Notice{blocked, acted}; !slices.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
		b.Clear(LeaderPriority)
		time.Sleep(ActionLifetime)
		if got := b.Current(); len(got) > 0 {
			t.Errorf("got %v, want no notice", got)
		}
	})
}
