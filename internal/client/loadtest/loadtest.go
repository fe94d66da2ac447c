// Package loadtest generates the write load of "kvctl check" and evaluates its latencies.
package loadtest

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

// Clients is a set of clients that write to one cluster concurrently.
type Clients []*clientv3.Client

// Connect returns size clients from dial. If one cannot be created, it closes the others.
func Connect(size int, dial func() (*clientv3.Client, error)) (Clients, error) {
	var all Clients
	for range size {
		c, err := dial()
		if err != nil {
			all.Close()
			return nil, err
		}
		all = append(all, c)
	}
	return all, nil
}

// Close closes all clients.
func (all Clients) Close() {
	for _, c := range all {
		c.Close()
	}
}

// drainTimeout is how long an interrupted test waits for its in-flight writes. A member responds
// within seven seconds, if only with a timeout error.
const drainTimeout = 10 * time.Second

// Write performs one put under prefix for each token, using all clients, and calls onWrite after
// each put. It returns when tokens is closed or ctx is canceled, and the in-flight puts have
// finished.
func (all Clients) Write(ctx context.Context, tokens <-chan struct{}, prefix string, keyBytes, valueBytes int, onWrite func()) *Result {
	r := &Result{start: time.Now(), errors: map[string]int{}}
	value := string(make([]byte, valueBytes))
	// A canceled put could still be applied, possibly after the caller has deleted the test keys.
	// In-flight puts are therefore allowed to finish.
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
				start := time.Now()
				_, err := c.Put(putting, prefix+string(key), value)
				if ctx.Err() != nil {
					continue // do not record writes that overlap the interruption
				}
				r.add(time.Since(start), err)
				onWrite()
			}
		})
	}
	working.Wait()
	r.took = time.Since(r.start)
	return r
}

// Result holds the latencies and errors of a load test.
type Result struct {
	start time.Time
	took  time.Duration

	mu      sync.Mutex
	seconds []float64
	errors  map[string]int
}

func (r *Result) add(took time.Duration, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err != nil {
		r.errors[err.Error()]++
		return
	}
	r.seconds = append(r.seconds, took.Seconds())
}

// Failed reports whether any write returned an error.
func (r *Result) Failed() bool { return len(r.errors) > 0 }

// Rate returns the successful requests per second.
func (r *Result) Rate() float64 { return float64(len(r.seconds)) / r.took.Seconds() }

// Slowest returns the highest latency, in seconds.
func (r *Result) Slowest() float64 {
	if len(r.seconds) == 0 {
		return 0
	}
	return slices.Max(r.seconds)
}

// Deviation returns the standard deviation of the latency, in seconds.
func (r *Result) Deviation() float64 {
	if len(r.seconds) == 0 {
		return 0
	}
	var sum, squares float64
	for _, s := range r.seconds {
		sum += s
	}
	mean := sum / float64(len(r.seconds))
	for _, s := range r.seconds {
		squares += (s - mean) * (s - mean)
	}
	return math.Sqrt(squares / float64(len(r.seconds)))
}

// Verdict returns the lines of the "check perf" report, in etcdctl's wording, and whether the test
// passed. wanted is the target rate in writes per second.
func (r *Result) Verdict(wanted int) (lines []string, ok bool) {
	ok = true
	check := func(good bool, pass, bad string, args ...any) {
		text := pass
		if !good {
			text, ok = bad, false
		}
		lines = append(lines, fmt.Sprintf(text, args...))
	}
	if len(r.errors) > 0 {
		lines = r.ErrorLines()
		ok = false
	}
	check(r.Rate()/float64(wanted) > 0.9, "PASS: Throughput is %d writes/s", "FAIL: Throughput too low: %d writes/s", int(r.Rate())+1)
	check(r.Slowest() <= 0.5, "PASS: Slowest request took %fs", "Slowest request took too long: %fs", r.Slowest())
	check(r.Deviation() <= 0.1, "PASS: Stddev is %fs", "Stddev too high: %fs", r.Deviation())
	return lines, ok
}

// ErrorLines returns the report lines that list each distinct error and its count.
func (r *Result) ErrorLines() []string {
	lines := []string{"FAIL: too many errors"}
	for err, n := range r.errors {
		lines = append(lines, fmt.Sprintf("FAIL: ERROR(%v) -> %d", err, n))
	}
	slices.Sort(lines[1:])
	return lines
}

// Paced returns a channel that delivers perSecond tokens per second and is closed after duration.
// If the consumers are too slow, the tokens that are still due at that time are dropped. progress
// receives the elapsed time.
func Paced(ctx context.Context, perSecond int, duration time.Duration, buffer int, progress func(time.Duration)) <-chan struct{} {
	tokens := make(chan struct{}, buffer)
	go func() { // exits after duration or when ctx is canceled
		defer close(tokens)
		start := time.Now()
		end := time.After(duration)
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
			progress(time.Since(start))
			for due := int(time.Since(start).Seconds() * float64(perSecond)); given < due; given++ {
				select {
				case tokens <- struct{}{}:
					progress(time.Since(start))
				case <-end: // the cluster did not keep up
					return
				case <-ctx.Done():
					return
				}
			}
		}
	}()
	return tokens
}

// Fixed returns a channel that delivers n tokens and is then closed.
func Fixed(ctx context.Context, n int) <-chan struct{} {
	tokens := make(chan struct{})
	go func() { // exits after the last token or when ctx is canceled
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

const (
	// PerfDuration is how long "check perf" writes.
	PerfDuration = 60 * time.Second
	perfKeyBytes = 256
	perfValBytes = 1024

	// ScalePairBytes is the size of each key-value pair that "check datascale" writes.
	ScalePairBytes = scaleKeyBytes + scaleValBytes
	scaleKeyBytes  = 512
	scaleValBytes  = 512
)

// Workload is the size of a load test.
type Workload struct {
	Clients         int
	WritesPerSecond int // for "check perf"
	Keys            int // for "check datascale"
}

// WorkloadNamed returns the workload that a value of --load selects. It reports whether the name is known.
func WorkloadNamed(name string) (Workload, bool) {
	switch name {
	case "s", "small":
		return Workload{50, 150, 10_000}, true
	case "m", "medium":
		return Workload{200, 1000, 100_000}, true
	case "l", "large":
		return Workload{500, 8000, 1_000_000}, true
	case "xl", "xLarge":
		return Workload{1000, 15000, 3_000_000}, true
	}
	return Workload{}, false
}

// Perf writes under prefix at the workload's rate for PerfDuration. progress receives the elapsed time.
func (all Clients) Perf(ctx context.Context, load Workload, prefix string, progress func(time.Duration)) *Result {
	tokens := Paced(ctx, load.WritesPerSecond, PerfDuration, load.Clients, progress)
	return all.Write(ctx, tokens, prefix, perfKeyBytes, perfValBytes, func() {})
}

// Scale writes the workload's number of keys under prefix, and calls onWrite after each put.
func (all Clients) Scale(ctx context.Context, load Workload, prefix string, onWrite func()) *Result {
	return all.Write(ctx, Fixed(ctx, load.Keys), prefix, scaleKeyBytes, scaleValBytes, onWrite)
}
