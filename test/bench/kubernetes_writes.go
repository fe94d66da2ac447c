package main

import (
	"context"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// resource is a kind of Kubernetes object.
type resource int

const (
	nodeLeases resource = iota
	pods
	events
	resources // their number
)

// space returns the keys of the resource.
func (r resource) space() space {
	return [...]space{
		nodeLeases: {prefix: "/registry/leases/kube-node-lease/node-", bytes: 500},
		pods:       {prefix: "/registry/pods/default/pod-"},
		events:     {prefix: "/registry/events/default/event-", bytes: 700},
	}[r]
}

// value returns an object. The sizes of pods are spread evenly from 2 to 10 kB.
func (r resource) value(number int) []byte {
	s := r.space()
	if r == pods {
		s.bytes = 2000 + number*2671%8001
	}
	return s.value(number)
}

// apiServers is one API server for each member, with a connection for each resource.
//
// The pods are a sliding window of numbers: a creation adds the next number, and a deletion
// removes the lowest. Updates go round the middle half of the window, so that writes in flight
// do not conflict and their number of events is known.
type apiServers struct {
	kubernetes
	conns   [][]*grpc.ClientConn // by member and resource
	watches []*cacheWatch

	begun        atomic.Int64            // writes
	acknowledged [resources]atomic.Int64 // successful writes since the watches were opened
	nodeLeases   []nodeLease
	eventLease   eventLease
}

// nodeLease remembers its revision, as an API server's cache does.
type nodeLease struct {
	mu       sync.Mutex
	revision int64
}

func dialAPIServers(k kubernetes, members []*process) (*apiServers, func(), error) {
	next := 0
	conns, closeAll, err := many(len(members)*int(resources), func() (*grpc.ClientConn, error) {
		p := members[next/int(resources)]
		next++
		return dialTLS(p.secure)
	})
	if err != nil {
		return nil, nil, err
	}
	a := &apiServers{kubernetes: k, nodeLeases: make([]nodeLease, k.nodes)}
	for ; len(conns) > 0; conns = conns[resources:] {
		a.conns = append(a.conns, conns[:resources])
	}
	return a, closeAll, nil
}

// createObjects creates the node leases and the pods.
func (a *apiServers) createObjects(ctx context.Context) error {
	var next atomic.Int64
	ops := make([]op, 128)
	for i := range ops {
		w := a.writer(i)
		ops[i] = func(ctx context.Context) (err error) {
			n := int(next.Add(1) - 1)
			if n < a.nodes {
				a.nodeLeases[n].revision, err = w.create(ctx, nodeLeases, n, 0)
			} else {
				_, err = w.create(ctx, pods, n-a.nodes, 0)
			}
			return err
		}
	}
	_, err := drive(ctx, ops, longTimeout, int64(a.nodes+a.pods))
	for r := range resources {
		a.acknowledged[r].Store(0)
	}
	return err
}

// objectWriter makes one write at a time through one API server.
type objectWriter struct {
	servers *apiServers
	conns   []*grpc.ClientConn // by resource
	in      request
	out     reply
}

func (a *apiServers) writer(id int) *objectWriter {
	return &objectWriter{servers: a, conns: a.conns[id%len(a.conns)], out: reply{keep: true}}
}

// write makes the next write. Of every 20, 10 renew a node lease, 4 create an event, 4 update
// a pod, one creates a pod and one deletes a pod.
func (w *objectWriter) write(ctx context.Context) error {
	a := w.servers
	n := int(a.begun.Add(1) - 1)
	cycle, step := n/20, n%20
	switch {
	case step%2 == 0:
		return w.renew(ctx, n/2%a.nodes)
	case step == 9:
		_, err := w.create(ctx, pods, a.pods+cycle, 0)
		return err
	case step == 19:
		return w.changePod(ctx, cycle, true)
	case step%10 < 5:
		return w.changePod(ctx, cycle+a.pods/4+(4*cycle+step/10*2+step%10/2)%(a.pods/2), false)
	default:
		lease, err := a.eventLease.next(ctx, w.conns[events])
		if err == nil {
			_, err = w.create(ctx, events, n, lease)
		}
		return err
	}
}

func (w *objectWriter) create(ctx context.Context, r resource, number int, lease int64) (int64, error) {
	key := r.space().key(number)
	w.in.bytes = appendThenPut(appendIfRevision(w.in.bytes[:0], key, 0), key, r.value(number), lease)
	return w.commit(ctx, r, key)
}

func (w *objectWriter) renew(ctx context.Context, node int) (err error) {
	l := &w.servers.nodeLeases[node]
	l.mu.Lock()
	defer l.mu.Unlock()
	key := nodeLeases.space().key(node)
	w.in.bytes = appendUpdate(w.in.bytes[:0], key, l.revision, nodeLeases.value(node))
	l.revision, err = w.commit(ctx, nodeLeases, key)
	return err
}

// changePod reads a pod, and then updates or deletes it.
func (w *objectWriter) changePod(ctx context.Context, number int, remove bool) error {
	key := pods.space().key(number)
	w.in.bytes = appendRange(w.in.bytes[:0], key, nil, 1, false)
	if err := w.conns[pods].Invoke(ctx, methodRange, &w.in, &w.out); err != nil {
		return err
	}
	revision, err := modRevision(w.out.body)
	if err != nil {
		return fmt.Errorf("read %s: %w", key, err)
	}
	if remove {
		w.in.bytes = appendElseGet(appendThenDelete(appendIfRevision(w.in.bytes[:0], key, revision), key), key)
	} else {
		w.in.bytes = appendUpdate(w.in.bytes[:0], key, revision, pods.value(number))
	}
	_, err = w.commit(ctx, pods, key)
	return err
}

// commit sends the transaction in w.in, which must succeed, and returns its revision.
func (w *objectWriter) commit(ctx context.Context, r resource, key []byte) (int64, error) {
	if err := w.conns[r].Invoke(ctx, methodTxn, &w.in, &w.out); err != nil {
		return 0, fmt.Errorf("write %s: %w", key, err)
	}
	var response pb.TxnResponse
	if err := proto.Unmarshal(w.out.body, &response); err != nil {
		return 0, err
	}
	if !response.Succeeded {
		return 0, fmt.Errorf("write %s: the comparison failed, although the key has no other writer", key)
	}
	w.servers.acknowledged[r].Add(1)
	return response.Header.GetRevision(), nil
}

// eventLease is the lease that new events share. As in an API server, it is replaced after
// some time or 1,000 events. The times are short, so that events expire during a run.
type eventLease struct {
	mu      sync.Mutex
	id      int64
	granted time.Time
	events  int
}

// next returns the lease for one more event.
func (l *eventLease) next(ctx context.Context, conn *grpc.ClientConn) (int64, error) {
	const ttlSeconds, reuse, maxEvents = 10, time.Second, 1000
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.events == maxEvents || time.Since(l.granted) > reuse {
		u := unary{conn: conn, method: methodLeaseGrant, in: request{appendLeaseGrant(nil, ttlSeconds)}, sample: math.MaxInt}
		var response pb.LeaseGrantResponse
		if err := u.call(ctx, func(body []byte) error { return proto.Unmarshal(body, &response) }); err != nil {
			return 0, err
		}
		l.id, l.granted, l.events = response.ID, time.Now(), 0
	}
	l.events++
	return l.id, nil
}
