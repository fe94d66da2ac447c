package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// loadClients are many clients of one cluster that write at once.
type loadClients []*clientv3.Client

func newLoadClients(s *session, size int) (loadClients, error) {
	var all loadClients
	for range size {
		c, err := s.dial(s.log.Named("client"), s.spec.Endpoints...)
		if err != nil {
			all.close()
			return nil, err
		}
		all = append(all, c)
	}
	return all, nil
}

func (all loadClients) close() {
	for _, c := range all {
		closeClient(c)
	}
}

// drainTimeout is how long an interrupted load waits for the answers to its last writes: a member
// answers within seven seconds, if only to say that it has given up.
const drainTimeout = 10 * time.Second

// load lets all clients write values under prefix, one for each token. It returns when
// the tokens or ctx end and every write is answered.
func (all loadClients) load(ctx context.Context, tokens <-chan struct{}, prefix string, keyBytes, valueBytes int, each func()) *tally {
	t := &tally{begun: time.Now(), errors: map[string]int{}}
	value := string(make([]byte, valueBytes))
	// A put that is cancelled may still be done, and even after the keys are deleted. So the last
	// ones are waited for.
	putting, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(drainTimeout, cancel) })()
	var working sync.WaitGroup
	for _, c := range all {
		working.Go(func() {
			key := make([]byte, keyBytes)
			for range tokens {
				if ctx.Err() != nil {
					return
				}
				rand.Read(key[:8])
				begun := time.Now()
				_, err := c.Put(putting, prefix+string(key), value)
				if ctx.Err() != nil {
					continue // not the cluster's fault
				}
				t.add(time.Since(begun), err)
				each()
			}
		})
	}
	working.Wait()
	t.took = time.Since(t.begun)
	return t
}

// tally is the result of a load.
type tally struct {
	begun time.Time
	took  time.Duration

	mu      sync.Mutex
	seconds []float64
	errors  map[string]int
}

func (t *tally) add(took time.Duration, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if err != nil {
		t.errors[err.Error()]++
		return
	}
	t.seconds = append(t.seconds, took.Seconds())
}

func (t *tally) rate() float64 { return float64(len(t.seconds)) / t.took.Seconds() }

func (t *tally) slowest() float64 {
	if len(t.seconds) == 0 {
		return 0
	}
	return slices.Max(t.seconds)
}

func (t *tally) deviation() float64 {
	if len(t.seconds) == 0 {
		return 0
	}
	var sum, squares float64
	for _, s := range t.seconds {
		sum += s
	}
	mean := sum / float64(len(t.seconds))
	for _, s := range t.seconds {
		squares += (s - mean) * (s - mean)
	}
	return math.Sqrt(squares / float64(len(t.seconds)))
}

// verdict returns the report of "check perf", line by line.
func (t *tally) verdict(wanted int) (lines []string, ok bool) {
	ok = true
	judge := func(good bool, pass, bad string, args ...any) {
		text := pass
		if !good {
			text, ok = bad, false
		}
		lines = append(lines, fmt.Sprintf(text, args...))
	}
	if len(t.errors) > 0 {
		lines, ok = t.errorLines(), false
	}
	judge(t.rate()/float64(wanted) > 0.9, "PASS: Throughput is %d writes/s", "FAIL: Throughput too low: %d writes/s", int(t.rate())+1)
	judge(t.slowest() <= 0.5, "PASS: Slowest request took %fs", "Slowest request took too long: %fs", t.slowest())
	judge(t.deviation() <= 0.1, "PASS: Stddev is %fs", "Stddev too high: %fs", t.deviation())
	return lines, ok
}

// errorLines returns the errors of the load, each with its count.
func (t *tally) errorLines() []string {
	lines := []string{"FAIL: too many errors"}
	for err, n := range t.errors {
		lines = append(lines, fmt.Sprintf("FAIL: ERROR(%v) -> %d", err, n))
	}
	slices.Sort(lines[1:])
	return lines
}

// paced sends tokens at a steady pace for the given time. Tokens that are not taken in
// time are lost. It closes the channel at the end.
func paced(ctx context.Context, perSecond int, lasts time.Duration, room int, progress func(time.Duration)) <-chan struct{} {
	tokens := make(chan struct{}, room)
	go func() { // ends after lasts, or with ctx
		defer close(tokens)
		begun, end := time.Now(), time.After(lasts)
		tick := time.NewTicker(max(time.Second/time.Duration(perSecond), time.Millisecond))
		defer tick.Stop()
		given := 0
		for {
			select {
			case <-ctx.Done():
				return
			case <-end:
				return
			case <-tick.C:
			}
			progress(time.Since(begun))
			for due := int(time.Since(begun).Seconds() * float64(perSecond)); given < due; given++ {
				select {
				case tokens <- struct{}{}:
					progress(time.Since(begun))
				case <-end: // a slow cluster takes fewer
					return
				case <-ctx.Done():
					return
				}
			}
		}
	}()
	return tokens
}

// numberOf sends n tokens.
func numberOf(ctx context.Context, n int) <-chan struct{} {
	tokens := make(chan struct{})
	go func() { // ends with the last token, or with ctx
		defer close(tokens)
		for range n {
			select {
			case tokens <- struct{}{}:
			case <-ctx.Done():
				return
			}
		}
	}()
	return tokens
}
