package system

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	// maxPause is the longest time without an acknowledged write that a takeover or rollback may cause.
	maxPause = 2 * time.Second

	writeTimeout  = 500 * time.Millisecond
	writeInterval = 20 * time.Millisecond
	loadPrefix    = "load/"
)

// load is a client in the test process that writes to the members in turn until the test ends.
// Every attempt uses a new key, so a write that timed out cannot overwrite an acknowledged one.
type load struct {
	members []pb.KVClient

	mu     sync.Mutex
	writes []acknowledgedWrite // append-only, in the order of acknowledgement
}

type acknowledgedWrite struct {
	value    string // also the end of the key
	revision int64
	at       time.Time
}

// startLoad connects from a network namespace to each endpoint of config, and returns after the
// first acknowledged write.
func startLoad(t *testing.T, namespace *oracle.Namespace, config clientv3.Config) *load {
	t.Helper()
	config.DialOptions = []grpc.DialOption{
		grpc.WithContextDialer(namespace.Connect),
		// With gRPC's default backoff, the client would notice a restarted member seconds late.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1, MaxDelay: 100 * time.Millisecond},
			MinConnectTimeout: 5 * time.Second,
		}),
	}
	l := &load{}
	for _, endpoint := range config.Endpoints {
		config.Endpoints = []string{endpoint}
		// Unlike the client's own methods, these calls fail immediately while the member is down.
		l.members = append(l.members, pb.NewKVClient(oracle.NewClient(t, config).ActiveConnection()))
	}
	var running sync.WaitGroup
	running.Go(func() { l.run(t.Context()) })
	t.Cleanup(running.Wait)
	l.waitForWrite(t)
	return l
}

func (l *load) run(ctx context.Context) {
	for i := 0; ctx.Err() == nil; i++ {
		value := strconv.Itoa(i)
		attempt, cancel := context.WithTimeout(ctx, writeTimeout)
		response, err := l.members[i%len(l.members)].Put(attempt, &pb.PutRequest{Key: []byte(loadPrefix + value), Value: []byte(value)})
		cancel()
		if err == nil {
			l.mu.Lock()
			l.writes = append(l.writes, acknowledgedWrite{value, response.GetHeader().GetRevision(), time.Now()})
			l.mu.Unlock()
		}
		time.Sleep(writeInterval)
	}
}

// acknowledged returns the writes that have been acknowledged so far.
func (l *load) acknowledged() []acknowledgedWrite {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.writes
}

// waitForWrite waits until another write is acknowledged, and returns its index.
func (l *load) waitForWrite(t *testing.T) int {
	t.Helper()
	next := len(l.acknowledged())
	testkit.Within(t, waitTimeout, "a write is acknowledged", func() bool { return len(l.acknowledged()) > next })
	return next
}

// expectNoPause runs do and fails the test if more than maxPause passes between two acknowledgements.
// The measurement extends to the first write after do, so it includes a pause that outlasts do.
// A test that calls it must not be parallel.
func (l *load) expectNoPause(t *testing.T, what string, do func()) {
	t.Helper()
	first := l.waitForWrite(t)
	do()
	last := l.waitForWrite(t)
	writes := l.acknowledged()[first : last+1]
	var longest time.Duration
	var ended time.Time
	for i, w := range writes[1:] {
		if pause := w.at.Sub(writes[i].at); pause > longest {
			longest, ended = pause, w.at
		}
	}
	t.Logf("%s: %d writes in %.1f s; the longest pause was %d ms and ended at %s",
		what, len(writes), writes[len(writes)-1].at.Sub(writes[0].at).Seconds(), longest.Milliseconds(), ended.Format("15:04:05.000"))
	if longest > maxPause {
		t.Errorf("%s: writes paused for %s, want at most %s", what, longest, maxPause)
	}
}

// expectNoLoss checks that every member has every acknowledged write at its original revision.
func (l *load) expectNoLoss(t *testing.T) {
	t.Helper()
	l.waitForWrite(t)
	writes := l.acknowledged()
	request := &pb.RangeRequest{Key: []byte(loadPrefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(loadPrefix))}
	for i, member := range l.members {
		var response *pb.RangeResponse
		testkit.Retry(t, fmt.Sprintf("read the keys of member %d", i+1), func(ctx context.Context) (err error) {
			response, err = member.Range(ctx, request)
			return err
		})
		revisions := map[string]int64{}
		for _, kv := range response.GetKvs() {
			revisions[string(kv.Key)+"="+string(kv.Value)] = kv.ModRevision
		}
		for _, w := range writes {
			pair := loadPrefix + w.value + "=" + w.value
			if got := revisions[pair]; got != w.revision {
				t.Fatalf("member %d has %s at revision %d (0 means missing), but it was acknowledged at revision %d", i+1, pair, got, w.revision)
			}
		}
	}
}
