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
	// outagePause is a pause in writes that no busy machine explains.
	outagePause = 30 * time.Second
	// In the long run, a takeover or rollback may pause writes for twice as long as a restart of etcd
	// does, plus pauseMargin. The margin allows for writes that a leadership transfer drops.
	pauseMargin = 2 * time.Second
	// electionPause is the shortest pause of an election with a timeout of 5 s and heartbeats of up to 1 s.
	// It caps the limit, so that a slow restart of etcd cannot excuse a missed leadership transfer.
	electionPause = 4 * time.Second

	minWriteTimeout = 500 * time.Millisecond
	writeInterval   = 20 * time.Millisecond
	loadPrefix      = "load/"
)

// load is a client in the test process that writes to the members in turn until the test ends.
// Every attempt uses a new key, so a write that timed out cannot overwrite an acknowledged one.
type load struct {
	members   []pb.KVClient
	etcdPause time.Duration // the longest in a rolling restart of etcd; see measureEtcdPause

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
	config.DialOptions = append(config.DialOptions,
		grpc.WithContextDialer(namespace.Connect),
		// With gRPC's default backoff, the client would notice a restarted member seconds late.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1, MaxDelay: 100 * time.Millisecond},
			MinConnectTimeout: 5 * time.Second,
		}),
	)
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
	lastSuccess := time.Now()
	for i := 0; ctx.Err() == nil; i++ {
		value := strconv.Itoa(i)
		// A short timeout keeps a dropped write from looking like a long pause. It grows once the pause
		// exceeds electionPause, so that writes also succeed on a slow machine.
		timeout := max(minWriteTimeout, time.Since(lastSuccess)/8)
		attempt, cancel := context.WithTimeout(ctx, timeout)
		response, err := l.members[i%len(l.members)].Put(attempt, &pb.PutRequest{Key: []byte(loadPrefix + value), Value: []byte(value)})
		cancel()
		if err == nil {
			lastSuccess = time.Now()
			l.mu.Lock()
			l.writes = append(l.writes, acknowledgedWrite{value, response.GetHeader().GetRevision(), lastSuccess})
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

// expectNoPause runs do, which must cause no outage. The long run compares the longest
// pause with etcd's, so there the test must not be parallel.
func (l *load) expectNoPause(t *testing.T, what string, do func()) {
	t.Helper()
	pause := l.measurePause(t, what, do)
	limit := outagePause
	if testkit.IsLong() {
		limit = min(2*l.etcdPause+pauseMargin, electionPause)
	}
	if pause >= limit {
		t.Errorf("%s: writes paused for %s, want less than %s", what, pause, limit)
	}
}

// measurePause runs do, and logs and returns the longest time between two acknowledgements.
// The measurement extends to the first write after do, so it includes a pause that outlasts do.
func (l *load) measurePause(t *testing.T, what string, do func()) time.Duration {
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
	return longest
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
