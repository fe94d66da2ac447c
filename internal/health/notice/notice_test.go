package notice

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

func TestNoticesSurviveTheStatusResponse(t *testing.T) {
	sent := Notice{AddressChange, Blocked, "a clone runs at 10.0.0.9: stop it"}
	if got, ok := ParseStatusError(sent.StatusError()); !ok || got != sent {
		t.Errorf("got %v, %t, want %v", got, ok, sent)
	}
	if got, _ := ParseStatusError(Notice{"future", "paused", "text"}.StatusError()); got.State != Waiting {
		t.Errorf("an unknown state became %q, want %q", got.State, Waiting)
	}
	if _, ok := ParseStatusError("etcdserver: no leader: a: b"); ok {
		t.Error("an error of etcd was parsed as a notice")
	}
}
