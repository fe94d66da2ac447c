package robust

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/test/oracle"
)

const (
	clients       = 8
	clientPause   = 25 * time.Millisecond   // the average pause between two calls of a client
	clientTimeout = 1500 * time.Millisecond // a call without a response is abandoned after this time
)

// A client sends one call at a time, mostly to one member, so that an unresponsive member rarely delays the other
// clients.
type client struct {
	*rand.Rand
	load   *load
	number int
	pause  time.Duration // between two calls, on average
	count  int
	mods   [groups][keysPerGroup]int64 // as last heard
	conns  connections
	calls  []*call
}

// connections holds a client's connections by the index of their member.
type connections map[int]*grpc.ClientConn

func (c connections) to(d oracle.Endpoint) *grpc.ClientConn {
	if c[d.Index] == nil {
		c[d.Index] = d.Dial(oracle.FastReconnect())
	}
	return c[d.Index]
}

func (c connections) close() {
	for _, conn := range c {
		conn.Close()
	}
}

// run sends calls until the load stops. After a write, it often reads the same group immediately from a random
// member, which would reveal a stale read.
func (c *client) run() {
	defer c.conns.close()
	for !c.load.stopped() {
		endpoints := c.load.Endpoints()
		d := endpoints[c.number%len(endpoints)]
		if c.IntN(8) == 0 {
			d = endpoints[c.IntN(len(endpoints))]
		}
		one := c.choose()
		c.sendAndRecord(one, d)
		if one.hasResponse() && !one.isReadOnly() && c.IntN(2) == 0 {
			look := &call{Group: one.Group, Succeeded: true, Then: []subOp{{Do: "get", Key: wholeGroup}}}
			c.sendAndRecord(look, endpoints[c.IntN(len(endpoints))])
		}
		c.load.sleep(time.Duration(c.Int64N(int64(2 * c.pause))))
	}
}

// sendAndRecord sends a call to an endpoint, and records it if it matters to the history.
func (c *client) sendAndRecord(one *call, d oracle.Endpoint) {
	one.Client, one.Member, one.Incarnation = c.number, d.Index, d.Incarnation
	if c.do(one, c.conns.to(d)) {
		c.calls = append(c.calls, one)
	}
}

// choose makes the next call. Every value is written by one call only.
func (c *client) choose() *call {
	one := &call{Group: c.IntN(groups), Succeeded: true}
	a, b := c.IntN(keysPerGroup), c.IntN(keysPerGroup-1)
	if b >= a {
		b++
	}
	switch n := c.IntN(20); {
	case n < 6:
		one.Then = []subOp{c.put(a)}
	case n < 8:
		one.Then = []subOp{{Do: "delete", Key: a}}
	case n < 11:
		one.Then = []subOp{{Do: "get", Key: a}}
	case n < 13:
		one.Then = []subOp{{Do: "get", Key: wholeGroup}}
	case n < 15:
		one.Then, one.Serializable = []subOp{{Do: "get", Key: wholeGroup}}, true
	case n < 18: // compare and swap, and learn from a failure
		one.If = &guard{Key: a, Mod: c.mods[one.Group][a]}
		one.Then, one.Else = []subOp{c.put(a), c.put(b)}, []subOp{{Do: "get", Key: wholeGroup}}
	default:
		one.Then = []subOp{{Do: "get", Key: wholeGroup}, c.put(a), {Do: "delete", Key: b}, {Do: "get", Key: wholeGroup}}
	}
	return one
}

func (c *client) put(key int) subOp {
	c.count++
	return subOp{Do: "put", Key: key, Value: fmt.Sprintf("c%d-%d", c.number, c.count)}
}

// do sends a call. It returns false if the call can have neither changed nor observed anything.
func (c *client) do(one *call, conn *grpc.ClientConn) (counts bool) {
	ctx, cancel := context.WithTimeout(context.Background(), clientTimeout)
	defer cancel()
	one.Start = c.load.now()
	err := one.send(ctx, conn)
	one.End = c.load.now()
	if err != nil {
		one.Fault, one.End = err.Error(), forever
		return !one.isReadOnly() && !strings.Contains(one.Fault, "Error while dialing")
	}
	c.learn(one)
	if !one.isReadOnly() {
		c.load.acknowledged(one.Member)
	}
	return true
}

// learn records the modification revisions of keys, for later guards.
func (c *client) learn(one *call) {
	mods := &c.mods[one.Group]
	for _, a := range one.takenBranch() {
		if a.Do == "put" {
			mods[a.Key] = one.Revision
		}
	}
	for _, got := range one.Got {
		if c.IntN(2) == 0 { // Some guards must fail.
			for i, kv := range got {
				mods[i] = kv.Mod
			}
		}
	}
}

// send sends the call as the simplest possible request, and records the response.
func (c *call) send(ctx context.Context, conn *grpc.ClientConn) error {
	kv := pb.NewKVClient(conn)
	if c.If != nil || len(c.Then) > 1 {
		r, err := kv.Txn(ctx, c.request())
		if err == nil {
			c.recordTxn(r)
		}
		return err
	}
	op := c.ops(c.Then)[0]
	switch a := c.Then[0]; a.Do {
	case "put":
		r, err := kv.Put(ctx, op.GetRequestPut())
		c.Revision = r.GetHeader().GetRevision()
		return err
	case "delete":
		r, err := kv.DeleteRange(ctx, op.GetRequestDeleteRange())
		c.Revision, c.Deleted = r.GetHeader().GetRevision(), []int64{r.GetDeleted()}
		return err
	default:
		r, err := kv.Range(ctx, op.GetRequestRange())
		c.Revision, c.Got = r.GetHeader().GetRevision(), [][keysPerGroup]keyState{keyStates(r.GetKvs())}
		return err
	}
}
