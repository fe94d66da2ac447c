package main

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

const (
	watchesPerClient = 2
	probeInterval    = 20 * time.Millisecond
	probeTimeout     = 10 * time.Second
)

// fleet is many of etcd's Go clients. Each has its own connections, a session, and watches on keys of its own.
type fleet struct {
	keys     space
	clients  []*clientv3.Client
	sessions []*concurrency.Session
	probes   prober
	canceled atomic.Int64 // watches
	notified atomic.Int64 // progress notifications
	running  sync.WaitGroup
}

func connectFleet(ctx context.Context, config clientv3.Config, n int, ttl time.Duration) (*fleet, error) {
	f := &fleet{
		keys:     space{prefix: "/quiet/", n: n * watchesPerClient},
		clients:  make([]*clientv3.Client, n),
		sessions: make([]*concurrency.Session, n),
	}
	err := inParallel(ctx, n, 8, func(_ context.Context, i int) error { return f.connect(i, config, ttl) })
	if err != nil {
		f.close()
		return nil, err
	}
	return f, nil
}

func (f *fleet) connect(i int, config clientv3.Config, ttl time.Duration) error {
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	f.clients[i] = client
	if f.sessions[i], err = concurrency.NewSession(client, concurrency.WithTTL(int(ttl.Seconds()))); err != nil {
		return err
	}
	for j := range watchesPerClient {
		if err := f.watch(client, string(f.keys.key(i*watchesPerClient+j))); err != nil {
			return err
		}
	}
	return nil
}

// watch makes several attempts, because etcd sometimes rejects a token that it has just issued.
func (f *fleet) watch(client *clientv3.Client, key string, options ...clientv3.OpOption) error {
	var first clientv3.WatchResponse
	for range 10 {
		responses := client.Watch(client.Ctx(), key, append(options, clientv3.WithCreatedNotify())...)
		if first = <-responses; first.Created && !first.Canceled {
			f.running.Go(func() { f.receive(responses) })
			return nil
		}
		if err := clock.Sleep(client.Ctx(), 100*time.Millisecond); err != nil {
			return err
		}
	}
	return errors.Join(errors.New("a watch was not created"), first.Err())
}

func (f *fleet) receive(responses clientv3.WatchChan) {
	for response := range responses {
		if response.IsProgressNotify() {
			f.notified.Add(1)
		}
		for _, event := range response.Events {
			f.probes.deliver(string(event.Kv.Value))
		}
	}
	f.canceled.Add(1)
}

// requestProgress makes each client request a progress notification every second, until the fleet is closed.
func (f *fleet) requestProgress() {
	for _, client := range f.clients {
		f.running.Go(func() {
			for ctx := client.Ctx(); ctx.Err() == nil; _ = clock.Sleep(ctx, time.Second) {
				_ = client.RequestProgress(ctx) // A stream that fails also cancels its watches, which receive counts.
			}
		})
	}
}

func (f *fleet) lostSessions() (n int) {
	for _, session := range f.sessions {
		if session.Ctx().Err() != nil {
			n++
		}
	}
	return n
}

func (f *fleet) close() {
	for _, client := range f.clients {
		if client != nil {
			f.running.Go(func() { client.Close() })
		}
	}
	f.running.Wait()
}

// prober puts unique values to watched keys, and times their events. Its methods are safe for concurrent use.
type prober struct {
	mu     sync.Mutex
	probes map[string]*probe // by value
}

type probe struct {
	sent, delivered time.Time
	isAcknowledged  bool
}

// start sends a put every probeInterval. Unless isSerial is set, it does not wait for earlier puts, so that one lost
// request does not hide the seconds after it. stop waits for the pending puts, and may be called repeatedly.
func (p *prober) start(ctx context.Context, kv clientv3.KV, keys space, isSerial bool) (stop func()) {
	const stride = 7919 // A prime spreads consecutive probes over the clients.
	sending, cancel := context.WithCancel(ctx)
	var puts sync.WaitGroup
	puts.Go(func() {
		for i := 0; clock.Sleep(sending, probeInterval) == nil; i++ {
			put := func() {
				ctx, cancel := context.WithTimeout(ctx, probeTimeout)
				defer cancel()
				value := strconv.Itoa(i)
				p.add(value)
				if _, err := kv.Put(ctx, string(keys.key(i*stride%keys.n)), value); err == nil {
					p.acknowledge(value)
				}
			}
			if isSerial {
				put()
			} else {
				puts.Go(put)
			}
		}
	})
	return func() {
		cancel()
		puts.Wait()
	}
}

func (p *prober) add(value string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.probes == nil {
		p.probes = map[string]*probe{}
	}
	p.probes[value] = &probe{sent: time.Now()}
}

func (p *prober) acknowledge(value string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.probes[value].isAcknowledged = true
}

func (p *prober) deliver(value string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if probe := p.probes[value]; probe != nil && probe.delivered.IsZero() {
		probe.delivered = time.Now()
	}
}

// await returns the results as soon as every acknowledged put has had its event, or after the timeout.
func (p *prober) await(ctx context.Context, timeout time.Duration) (m metrics, err error) {
	began := time.Now()
	err = pollUntil(ctx, func() (bool, error) {
		m = p.results()
		if m[failedProbes] == m["ops"] {
			return false, errors.New("none of the prober's puts succeeded")
		}
		return m[missingEvents] == 0 || time.Since(began) >= timeout, nil
	})
	return m, err
}

// results counts a missing event with its delay so far, so that a server gains nothing by never delivering it.
func (p *prober) results() metrics {
	p.mu.Lock()
	defer p.mu.Unlock()
	m := metrics{"ops": float64(len(p.probes)), missingEvents: 0, failedProbes: 0}
	var delays []int64
	for _, probe := range p.probes {
		if !probe.isAcknowledged {
			m[failedProbes]++
		}
		switch {
		case !probe.delivered.IsZero():
			delays = append(delays, int64(probe.delivered.Sub(probe.sent)))
		case probe.isAcknowledged:
			m[missingEvents]++
			delays = append(delays, int64(time.Since(probe.sent)))
		}
	}
	slices.Sort(delays)
	m[delayMedian] = micros(time.Duration(harness.Percentile(delays, 50)))
	m[delayMax] = micros(time.Duration(harness.Percentile(delays, 100)))
	return m
}
