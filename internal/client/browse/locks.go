package browse

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// contenderValueBytes limits the value that is kept for each contender.
const contenderValueBytes = 256

// Lock is a lock or an election of etcd's concurrency API. Each contender has a key NAME/LEASE that
// is attached to that lease, and waits for all older keys below NAME/. The oldest of those keys is
// usually the holder's. It can also be ordinary data, or belong to a lock with a longer name. In
// these cases the oldest key is the Blocker, and the lock has no Holder.
type Lock struct {
	Name    Key        `json:"name"`
	Holder  *Contender `json:"holder,omitempty"`
	Blocker *Contender `json:"blocker,omitempty"`
	// Uncertain means that the user cannot read all keys below the name, so an older one may exist.
	Uncertain bool        `json:"uncertain,omitempty"`
	Waiters   []Contender `json:"waiters"` // in the order in which they will acquire the lock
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
	Limited bool   `json:"limited,omitempty"` // the user's roles cover only part of the prefix
}

// Locks returns the locks below a prefix, at one revision. It examines all keys, because a holder's
// key can be anywhere among them.
func Locks(ctx context.Context, source Source, prefix string) (LockList, error) {
	list := LockList{Locks: []Lock{}}
	parts, err := Readable(ctx, source, prefix)
	if err != nil {
		return list, err
	}
	list.Limited = !Covers(parts, Prefix(prefix))
	finder := lockFinder{locks: list.Locks}
	// The scan includes values, because etcd 3.7 omits the lease from a response with only keys.
	_, err = ScanParts(ctx, source, parts, Query{}, func(kv *mvccpb.KeyValue) bool {
		finder.visit(kv)
		return true
	})
	if err != nil {
		return list, err
	}
	finder.leaveFoldersOutside("")
	// If the prefix ends inside a lock's folder, the scan has missed some of its contenders.
	list.Locks = slices.DeleteFunc(finder.locks, func(l Lock) bool { return !strings.HasPrefix(string(l.Name)+"/", prefix) })
	slices.SortFunc(list.Locks, func(a, b Lock) int { return cmp.Compare(a.Name, b.Name) })
	for i, l := range list.Locks {
		folder := Prefix(string(l.Name) + "/")
		list.Locks[i].Uncertain = !Covers(folder.Within(parts), folder)
	}
	addTTLs(ctx, source, list.Locks)
	return list, nil
}

// addTTLs sets the contenders' TTLs. It stops at the first failure, because without a leader the other
// requests would only wait for their timeouts.
func addTTLs(ctx context.Context, source Source, locks []Lock) {
	for _, lock := range locks {
		queue := []*Contender{cmp.Or(lock.Holder, lock.Blocker)}
		for i := range lock.Waiters {
			queue = append(queue, &lock.Waiters[i])
		}
		for _, c := range queue {
			if c.lease == 0 {
				continue
			}
			ttl, err := source.TimeToLive(ctx, c.lease)
			if err != nil {
				return
			}
			c.TTL = new(max(ttl, 0))
		}
	}
}

// lockFinder collects the locks among keys that it visits in ascending order.
type lockFinder struct {
	open  []lockFolder // the folders that contain the last key, outermost first
	locks []Lock
}

// lockFolder holds what is known about the keys below a prefix that ends in a slash.
type lockFolder struct {
	prefix     string
	oldest     *mvccpb.KeyValue // at any depth
	contenders []Contender
}

func (f *lockFinder) visit(kv *mvccpb.KeyValue) {
	key := string(kv.Key)
	f.leaveFoldersOutside(key)
	entered := 0
	for i := range f.open {
		entered = len(f.open[i].prefix)
		if kv.CreateRevision < f.open[i].oldest.CreateRevision {
			f.open[i].oldest = kv
		}
	}
	for i := entered; i < len(key); i++ {
		if key[i] == '/' {
			f.open = append(f.open, lockFolder{prefix: key[:i+1], oldest: kv})
		}
	}
	if isContender(kv) {
		innermost := &f.open[len(f.open)-1]
		innermost.contenders = append(innermost.contenders, contenderOf(kv))
	}
}

// leaveFoldersOutside completes the open folders that do not contain key.
func (f *lockFinder) leaveFoldersOutside(key string) {
	for len(f.open) > 0 && !strings.HasPrefix(key, f.open[len(f.open)-1].prefix) {
		folder := f.open[len(f.open)-1]
		f.open = f.open[:len(f.open)-1]
		queue := folder.contenders
		if len(queue) == 0 {
			continue
		}
		slices.SortStableFunc(queue, func(a, b Contender) int { return cmp.Compare(a.Created, b.Created) })
		lock := Lock{Name: Key(strings.TrimSuffix(folder.prefix, "/")), Holder: &queue[0], Waiters: queue[1:]}
		if folder.oldest.CreateRevision < queue[0].Created {
			lock.Holder = nil
			lock.Blocker = new(contenderOf(folder.oldest))
			lock.Waiters = queue
		}
		f.locks = append(f.locks, lock)
	}
}

func contenderOf(kv *mvccpb.KeyValue) Contender {
	return Contender{
		Key: Key(kv.Key), Value: Key(kv.Value[:min(len(kv.Value), contenderValueBytes)]),
		Lease: VersionOf(kv).Lease, Created: kv.CreateRevision, lease: kv.Lease,
	}
}

// isContender reports whether a key is a contender for the lock that has its folder's name. Such a
// key normally ends with the ID of its lease. After an import or a restore it has a different lease
// or none, but still blocks the other contenders. It is then recognized by its empty value and a
// name that looks like a generated lease ID.
func isContender(kv *mvccpb.KeyValue) bool {
	const minIDDigits = 13
	slash := bytes.LastIndexByte(kv.Key, '/')
	if slash < 0 || kv.Lease == 0 && len(kv.Value) > 0 {
		return false
	}
	digits := string(kv.Key[slash+1:])
	id, err := strconv.ParseInt(digits, 16, 64)
	own := kv.Lease != 0 && id == kv.Lease
	return err == nil && (own || len(kv.Value) == 0 && len(digits) >= minIDDigits)
}
