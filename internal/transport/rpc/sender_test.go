package rpc

import (
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func join(p *SendPool, conn any, turn func()) *Sender {
	s := &Sender{}
	s.Join(p, conn, turn)
	return s
}

func TestReadySchedulesATurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p SendPool
		turns := 0
		s := join(&p, 0, func() { turns++ })
		for want := 1; want <= 3; want++ {
			s.Ready()
			synctest.Wait()
			if turns != want {
				t.Fatalf("%d turns after Ready was called %d times", turns, want)
			}
		}
	})
}

// A call of Ready is not lost if it comes between a turn's last check and the end of that turn.
func TestReadyDuringATurnSchedulesAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p SendPool
		var s *Sender
		left := 5
		s = join(&p, 0, func() {
			if left--; left > 0 {
				s.Ready()
			}
		})
		s.Ready()
		synctest.Wait()
		if left != 0 {
			t.Errorf("%d turns are missing", left)
		}
	})
}

// Sharing a worker is what lets messages share writes.
func TestFewStreamsShareOneWorker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p SendPool
		var now, most atomic.Int64
		turns := make([]int, streamsPerWorker)
		for i := range turns {
			join(&p, 0, func() {
				most.Store(max(most.Load(), now.Add(1)))
				turns[i]++
				runtime.Gosched()
				now.Add(-1)
			}).Ready()
		}
		synctest.Wait()
		for i, n := range turns {
			if n != 1 {
				t.Errorf("stream %d had %d turns", i, n)
			}
		}
		if most.Load() != 1 {
			t.Errorf("%d had their turn at once", most.Load())
		}
	})
}

func TestManyStreamsUseGOMAXPROCSWorkers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const workers = 3
		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(workers))
		var p SendPool
		var now, most, turns atomic.Int64
		const n = 10 * streamsPerWorker
		for i := range n {
			join(&p, i%(10*workers), func() {
				most.Store(max(most.Load(), now.Add(1)))
				time.Sleep(maxSendWait / n) // lets all others run
				now.Add(-1)
				turns.Add(1)
			}).Ready()
		}
		time.Sleep(2 * maxSendWait)
		synctest.Wait()
		if turns.Load() != n || most.Load() != workers {
			t.Errorf("%d turns of %d, %d at once, not %d", turns.Load(), n, most.Load(), workers)
		}
	})
}

// The order in which the streams become ready does not matter.
func TestStreamsOfOneConnectionRunConsecutively(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p SendPool
		block := make(chan struct{})
		join(&p, "first", func() { <-block }).Ready()
		synctest.Wait()
		var order []int
		for i := range 12 {
			join(&p, i%3, func() { order = append(order, i%3) }).Ready()
		}
		close(block)
		synctest.Wait()
		if want := []int{0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2}; !slices.Equal(order, want) {
			t.Errorf("the connections had their turns in the order %v", order)
		}
	})
}

// A client that does not read blocks only its own stream.
func TestNoStreamWaitsLongForABlockedOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p SendPool
		release := make(chan struct{})
		turns := 0
		slow := join(&p, 0, func() {
			if turns++; turns == 1 {
				<-release
			}
		})
		slow.Ready()
		began := time.Now()
		var served atomic.Int64
		const others = 3
		for range others {
			join(&p, 0, func() {
				if served.Add(1) == others && time.Since(began) > 2*maxSendWait {
					t.Errorf("the last waited for %v", time.Since(began))
				}
			}).Ready()
		}
		time.Sleep(2 * maxSendWait)
		synctest.Wait()
		if served.Load() != others {
			t.Fatalf("%d of %d streams were served while one was blocked", served.Load(), others)
		}
		// Streams that become ready later do not wait at all.
		began = time.Now()
		join(&p, 0, func() { served.Add(1) }).Ready()
		synctest.Wait()
		if served.Load() != others+1 || time.Since(began) != 0 {
			t.Error("a stream waited although the blocked one was known")
		}
		// The blocked stream does not lose a call of Ready, and never has two turns at once.
		slow.Ready()
		synctest.Wait()
		if turns != 1 {
			t.Errorf("a stream had %d turns at once", turns)
		}
		close(release)
		synctest.Wait()
		if turns != 2 {
			t.Errorf("%d turns after it was blocked, want 2", turns)
		}
		// The stream stays on probation for some turns, during which it cannot block others.
		for range probationTurns {
			if slow.probation.Load() == 0 {
				break
			}
			slow.Ready()
			synctest.Wait()
		}
		if slow.probation.Load() != 0 {
			t.Errorf("it is still on probation for %d turns", slow.probation.Load())
		}
	})
}

func TestBlockedStreamIsDetectedWhenAnotherArrives(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p SendPool
		release, served := make(chan struct{}), make(chan struct{})
		defer close(release)
		join(&p, 0, func() { <-release }).Ready()
		time.Sleep(time.Minute)
		began := time.Now()
		join(&p, 1, func() { close(served) }).Ready()
		<-served
		if took := time.Since(began); took > 2*maxSendWait {
			t.Errorf("the second stream waited for %v", took)
		}
	})
}

// One stream flushes the connection after all streams have had their turns. If the flush blocks,
// other connections continue.
func TestConnectionIsFlushedOncePerGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p SendPool
		var queued, flushes atomic.Int64
		release, block := make(chan struct{}), make(chan struct{})
		queue := func(conn any, flush func()) {
			s := join(&p, conn, func() { queued.Add(1) })
			s.flush = flush
			s.Ready()
		}
		join(&p, "first", func() { <-block }).Ready()
		synctest.Wait()
		const streams = 5
		for range streams {
			queue("slow", func() {
				if queued.Load() != streams {
					t.Errorf("flushed after %d of %d turns", queued.Load(), streams)
				}
				flushes.Add(1)
				<-release
			})
		}
		close(block)
		synctest.Wait()
		if flushes.Load() != 1 {
			t.Fatalf("%d flushes of a connection", flushes.Load())
		}
		queue("other", func() { flushes.Add(1) })
		time.Sleep(2 * maxSendWait)
		synctest.Wait()
		if queued.Load() != streams+1 || flushes.Load() != 2 {
			t.Errorf("%d turns, %d flushes while a client does not read", queued.Load(), flushes.Load())
		}
		close(release)
	})
}

// The test uses many streams and many callers, and stalls some turns.
func TestTurnsOfAStreamNeverOverlap(t *testing.T) {
	var p SendPool
	const n, calls = 300, 200
	var callers sync.WaitGroup
	requested, seen := make([]atomic.Int64, n), make([]int64, n)
	done := make(chan struct{}, n)
	for i := range n {
		var inside atomic.Bool
		s := join(&p, i%7, func() {
			if inside.Swap(true) {
				t.Error("two turns of a stream at once")
			}
			if rand.N(2000) == 0 {
				time.Sleep(3 * maxSendWait)
			}
			seen[i] = requested[i].Load()
			inside.Store(false)
			if seen[i] == calls {
				select {
				case done <- struct{}{}:
				default:
				}
			}
		})
		callers.Go(func() {
			for range calls {
				requested[i].Add(1)
				s.Ready()
				if rand.N(10) == 0 {
					time.Sleep(time.Duration(rand.N(100)) * time.Microsecond)
				}
			}
		})
	}
	callers.Wait()
	late := time.After(time.Minute)
	for i := range n {
		select {
		case <-done:
		case <-late:
			t.Fatalf("%d of %d streams saw their last update", i, n)
		}
	}
}
