package watch

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyWatchersThatStayUnsyncedAreLagging(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const age = 10 * time.Second
		k := newKeyspace(t, Options{SinkBytes: 1, MessageRevisions: 1})
		k.churn(1000)
		k.distribute()
		for range 20 { // Some watcher is unsynced all the time.
			k.watch(k.hub.NewSink(), Spec{Span: prefix("quiet"), From: 1})
			time.Sleep(time.Second)
			if n := k.hub.Lagging(age); n != 0 {
				t.Fatalf("%d watchers lag, but each catches up in a second", n)
			}
			k.hub.takeTurn()
		}
		s := k.hub.NewSink()
		k.watch(s, Spec{Span: prefix("busy"), From: 1})
		k.run()
		for range 12 {
			k.next(s)
			time.Sleep(time.Second)
		}
		if n := k.hub.Lagging(age); n != 1 {
			t.Errorf("%d watchers lag, want the one that advances slowly", n)
		}
		s.Close()
		if n := k.hub.Lagging(age); n != 0 {
			t.Errorf("%d watchers lag after the stream has ended", n)
		}
	})
}
