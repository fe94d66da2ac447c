package robust

import (
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/test/oracle"
)

// Clients work on groups of a few keys. A request touches only one group, so that each group's history can be
// checked separately.
const (
	groups       = 6
	keysPerGroup = 3
	keySpace     = "k/" // all groups are below it
)

// forever is the end time of a call without a response.
const forever = time.Duration(1<<63 - 1)

// A subOp is a part of a request.
type subOp struct {
	Do    string // put, get, delete
	Key   int    // the index in the group, or wholeGroup
	Value string `json:",omitempty"`
}

const wholeGroup = -1

// A guard is a transaction's condition: the key was last modified at revision Mod, which is 0 if the key does not
// exist.
type guard struct {
	Key int
	Mod int64
}

// keyState is the model's view of a key. It is zero if the key does not exist.
type keyState struct {
	Value                string
	Create, Mod, Version int64
}

// A call is a client's request and its response.
type call struct {
	Client, Member, Incarnation int
	Start, End                  time.Duration // since the load began
	Group                       int
	Serializable                bool   `json:",omitempty"`
	If                          *guard `json:",omitempty"`
	Then                        []subOp
	Else                        []subOp `json:",omitempty"`

	Fault     string                   `json:",omitempty"` // why there is no response
	Revision  int64                    // from the response header, or from the watch
	Succeeded bool                     // the first branch was taken
	Got       [][keysPerGroup]keyState `json:",omitempty"` // of each get
	Deleted   []int64                  `json:",omitempty"` // of each delete
}

// hasResponse reports whether the client knows the outcome.
func (c *call) hasResponse() bool { return c.Fault == "" }

// isReadOnly reports whether the request is read-only.
func (c *call) isReadOnly() bool {
	for _, branch := range [][]subOp{c.Then, c.Else} {
		for _, a := range branch {
			if a.Do != "get" {
				return false
			}
		}
	}
	return true
}

// takenBranch returns the branch that was executed.
func (c *call) takenBranch() []subOp {
	if c.Succeeded {
		return c.Then
	}
	return c.Else
}

func keyOf(group, i int) string { return fmt.Sprintf("%s%d/%d", keySpace, group, i) }

// span returns the key range of an operation.
func (a subOp) span(group int) (key, end []byte) {
	if a.Key == wholeGroup {
		return fmt.Appendf(nil, "%s%d/", keySpace, group), fmt.Appendf(nil, "%s%d0", keySpace, group)
	}
	return []byte(keyOf(group, a.Key)), nil
}

// parseKey returns the group and the index of a key, if the key belongs to a group.
func parseKey(key []byte) (group, i int, ok bool) {
	if !strings.HasPrefix(string(key), keySpace) {
		return 0, 0, false
	}
	_, err := fmt.Sscanf(string(key), keySpace+"%d/%d", &group, &i)
	return group, i, err == nil
}

// request returns the call as a transaction.
func (c *call) request() *pb.TxnRequest {
	r := &pb.TxnRequest{}
	if c.If != nil {
		r.Compare = []*pb.Compare{{
			Key: []byte(keyOf(c.Group, c.If.Key)), Target: pb.Compare_MOD, Result: pb.Compare_EQUAL,
			TargetUnion: &pb.Compare_ModRevision{ModRevision: c.If.Mod},
		}}
	}
	r.Success, r.Failure = c.ops(c.Then), c.ops(c.Else)
	return r
}

func (c *call) ops(acts []subOp) (ops []*pb.RequestOp) {
	for _, a := range acts {
		key, end := a.span(c.Group)
		switch a.Do {
		case "put":
			ops = append(ops, oracle.Op(&pb.PutRequest{Key: key, Value: []byte(a.Value)}))
		case "delete":
			ops = append(ops, oracle.Op(&pb.DeleteRangeRequest{Key: key, RangeEnd: end}))
		default:
			ops = append(ops, oracle.Op(&pb.RangeRequest{Key: key, RangeEnd: end, Serializable: c.Serializable}))
		}
	}
	return ops
}

// recordTxn records a transaction's response.
func (c *call) recordTxn(r *pb.TxnResponse) {
	c.Revision, c.Succeeded = r.Header.Revision, r.Succeeded
	for _, one := range r.Responses {
		if got := one.GetResponseRange(); got != nil {
			c.Got = append(c.Got, keyStates(got.Kvs))
		}
		if gone := one.GetResponseDeleteRange(); gone != nil {
			c.Deleted = append(c.Deleted, gone.Deleted)
		}
	}
}

// keyStates converts the result of a range request for the model.
func keyStates(kvs []*mvccpb.KeyValue) (all [keysPerGroup]keyState) {
	for _, kv := range kvs {
		if _, i, ok := parseKey(kv.Key); ok && i < keysPerGroup {
			all[i] = keyState{string(kv.Value), kv.CreateRevision, kv.ModRevision, kv.Version}
		}
	}
	return all
}
