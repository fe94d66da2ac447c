package browse

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// contenderValueBytes limits the value that is kept for each contender.
const contenderValueBytes = 256

// Lock is a lock or an election of etcd's concurrency API. Each contender has a key NAME/LEASE that
// is attached to that lease, and the oldest key holds the lock.
type Lock struct {
	Name    Key         `json:"name"`
	Holder  Contender   `json:"holder"`
	Waiters []Contender `json:"waiters"` // in the order in which they will acquire the lock
}

// Contender holds a lock or waits for it.
type Contender struct {
	Key     Key    `json:"key"`
	Value   Key    `json:"value,omitempty"` // the beginning of a candidate's proposal in an election
	Lease   string `json:"lease"`           // hexadecimal, as in kvctl
	Created int64  `json:"created,string"`
	TTL     *int64 `json:"ttl,omitempty"` // remaining seconds; nil without a lease, or if no leader responded

	lease int64
}

// LockList lists locks by name.
type LockList struct {
	Locks   []Lock `json:"locks"`
	More    bool   `json:"more,omitempty"`    // the scan stopped early, so locks and contenders may be missing
	Limited bool   `json:"limited,omitempty"` // the user's roles cover only part of the prefix
}

// Locks returns the locks below a prefix, at one revision. If maxKeys is positive, it examines at
// most that many keys.
func Locks(ctx context.Context, source Source, prefix string, maxKeys int) (LockList, error) {
	list := LockList{Locks: []Lock{}}
	parts, err := Readable(ctx, source, prefix)
	if err != nil {
		return list, err
	}
	list.Limited = !Covers(parts, Prefix(prefix))
	queues, examined := map[string][]Contender{}, 0
	// The scan includes values, because etcd 3.7 omits the lease from a response with only keys.
	_, err = ScanParts(ctx, source, parts, Query{}, func(kv *mvccpb.KeyValue) bool {
		examined++
		list.More = maxKeys > 0 && examined > maxKeys
		if list.More {
			return false
		}
		if name, ok := lockName(kv); ok {
			queues[name] = append(queues[name], Contender{
				Key: Key(kv.Key), Value: Key(kv.Value[:min(len(kv.Value), contenderValueBytes)]),
				Lease: VersionOf(kv).Lease, Created: kv.CreateRevision, lease: kv.Lease,
			})
		}
		return true
	})
	if err != nil {
		return list, err
	}
	hasLeader := true // After one failure, the other requests would only wait for their timeouts.
	for _, name := range slices.Sorted(maps.Keys(queues)) {
		queue := queues[name]
		slices.SortFunc(queue, func(a, b Contender) int { return cmp.Compare(a.Created, b.Created) })
		for i := 0; i < len(queue) && hasLeader; i++ {
			if queue[i].lease == 0 {
				continue
			}
			ttl, err := source.TimeToLive(ctx, queue[i].lease)
			hasLeader = err == nil
			if hasLeader {
				queue[i].TTL = new(max(ttl, 0))
			}
		}
		list.Locks = append(list.Locks, Lock{Name: Key(name), Holder: queue[0], Waiters: queue[1:]})
	}
	return list, nil
}

// lockName returns the name of the lock for which a key contends. A contender's key that was imported
// or restored has another lease or none, and still blocks the others. It is recognized by its empty
// value and a name that looks like a generated lease ID.
func lockName(kv *mvccpb.KeyValue) (string, bool) {
	const minIDDigits = 13
	slash := bytes.LastIndexByte(kv.Key, '/')
	if slash < 0 || kv.Lease == 0 && len(kv.Value) > 0 {
		return "", false
	}
	digits := string(kv.Key[slash+1:])
	id, err := strconv.ParseInt(digits, 16, 64)
	own := kv.Lease != 0 && id == kv.Lease
	return string(kv.Key[:slash]), err == nil && (own || len(kv.Value) == 0 && len(digits) >= minIDDigits)
}
