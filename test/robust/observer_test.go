package robust

import (
	"context"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"kvd/test/oracle"
)

// A change is what a revision did to one key.
type change struct {
	Key    string
	Value  string `json:",omitempty"`
	Delete bool   `json:",omitempty"`
}

// An observer watches all keys and must receive every revision exactly once, in order, over any number of
// streams. Its fields are read after it has stopped.
type observer struct {
	*rand.Rand
	load           *load
	home           int // the member that it watches, or anyMember for a random one each time
	from           int64
	changes        map[int64][]change // of each revision
	leaseDeletedAt map[int64]time.Duration
	next           int64        // revisions before it were received or compacted
	received       atomic.Int64 // next - 1, for others to read
	missed         int64        // how many revisions were compacted before they were received
	faults         []string
	streams        int

	// staleProgress is set while the stream goes to etcd 3.5.16. If that version lags behind the start
	// of a watch, it reports its own revision as progress. Later versions of 3.5 send nothing.
	staleProgress bool
}

const anyMember = -1

func newObserver(l *load, random *rand.Rand, home int, from int64) *observer {
	return &observer{
		Rand: random, load: l, home: home, from: from, next: from,
		changes: map[int64][]change{}, leaseDeletedAt: map[int64]time.Duration{},
	}
}

// run watches until the load has stopped and every revision has been received, or until the time limit.
func (o *observer) run() {
	for len(o.faults) == 0 && !o.load.watched(o.next-1) {
		endpoints := o.load.Endpoints()
		d := endpoints[o.IntN(len(endpoints))]
		for _, one := range endpoints {
			if one.Index == o.home {
				d = one
			}
		}
		conn := d.Dial(oracle.FastReconnect())
		o.staleProgress = d.BinaryName == "etcd-3.5"
		o.watch(conn)
		conn.Close()
		if len(o.faults) > 0 { // The test may now time out before it checks the history.
			o.load.t.Logf("a watch on member %d (%s) has failed: %s", d.Index, d.BinaryName, o.faults[0])
		}
		o.load.sleep(20 * time.Millisecond)
	}
}

// watch receives from one stream until the stream fails or a random time has passed. It requests progress
// notifications meanwhile.
func (o *observer) watch(conn *grpc.ClientConn) {
	ctx, cancel := context.WithTimeout(o.load.streams(), 500*time.Millisecond+time.Duration(o.Int64N(int64(3*time.Second))))
	defer cancel()
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return
	}
	if stream.Send(watchFrom(o.next)) != nil {
		return
	}
	o.streams++
	for asked := time.Now(); ; {
		r, err := stream.Recv()
		if err != nil || o.load.watched(o.next-1) {
			return
		}
		if !o.record(r) {
			return
		}
		if time.Since(asked) > 100*time.Millisecond {
			asked = time.Now()
			if stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{}}) != nil {
				return
			}
		}
	}
}

// record records a response and reports whether the stream continues.
func (o *observer) record(r *pb.WatchResponse) bool {
	at := o.load.now()
	if r.CompactRevision > 0 {
		if r.CompactRevision <= o.next {
			o.fail("refused with compaction %d; %d was asked for", r.CompactRevision, o.next)
			return false
		}
		o.missed += r.CompactRevision + 1 - o.next
		o.next = r.CompactRevision + 1 // Only a part of the compacted revision remains.
		return false
	}
	if r.Canceled {
		return false
	}
	if len(r.Events) == 0 {
		if !r.Created && r.Header.Revision >= o.next { // a promise that no event up to there will follow
			o.fail("progress to %d before %d was delivered", r.Header.Revision, o.next)
		}
		if !r.Created && !o.staleProgress && r.Header.Revision < o.next-1 { // a client would resume there, and repeat events
			o.fail("progress to %d after %d was delivered", r.Header.Revision, o.next-1)
		}
		return true
	}
	fresh := map[int64][]change{}
	for _, e := range r.Events {
		revision := e.Kv.ModRevision
		if _, begun := fresh[revision]; !begun {
			if revision != o.next {
				o.fail("revision %d was delivered where %d was due", revision, o.next)
				return false
			}
			o.next = revision + 1
		}
		fresh[revision] = append(fresh[revision], change{
			Key: string(e.Kv.Key), Value: brief(e.Kv.Value), Delete: e.Type == mvccpb.DELETE,
		})
		if e.Type == mvccpb.DELETE && strings.HasPrefix(string(e.Kv.Key), leaseSpace) {
			o.leaseDeletedAt[revision] = at
		}
	}
	for revision, changes := range fresh {
		o.changes[revision] = changes
	}
	o.received.Store(o.next - 1)
	return true
}

// brief returns a value, or an abbreviation that distinguishes a long one.
func brief(value []byte) string {
	if len(value) <= 64 {
		return string(value)
	}
	return fmt.Sprintf("%d bytes, %x", len(value), crc32.ChecksumIEEE(value))
}

func (o *observer) fail(format string, args ...any) {
	o.faults = append(o.faults, fmt.Sprintf(format, args...))
}
