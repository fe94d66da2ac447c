package watch

import (
	"sync"
	"time"
)

// unsyncedAges counts the unsynced watchers by the second in which they became unsynced. It has its own
// mutex, so that health checks do not wait for Hub.mu.
type unsyncedAges struct {
	mu     sync.Mutex
	epoch  time.Time
	counts map[uint32]int // by seconds since epoch
}

func (a *unsyncedAges) add(w *Watcher) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.counts == nil {
		a.epoch = time.Now()
		a.counts = map[uint32]int{}
	}
	w.unsyncedAt = uint32(time.Since(a.epoch) / time.Second)
	a.counts[w.unsyncedAt]++
}

func (a *unsyncedAges) remove(w *Watcher) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.counts[w.unsyncedAt]--
	if a.counts[w.unsyncedAt] == 0 {
		delete(a.counts, w.unsyncedAt)
	}
}

// Lagging returns how many watchers have been unsynced without interruption for longer than age. It
// notices a watcher up to a second late.
func (h *Hub) Lagging(age time.Duration) (watchers int) {
	a := &h.unsyncedAges
	a.mu.Lock()
	defer a.mu.Unlock()
	cutoff := time.Since(a.epoch) - age
	for second, n := range a.counts {
		if time.Duration(second+1)*time.Second <= cutoff {
			watchers += n
		}
	}
	return watchers
}
