package peer

import (
	"errors"
	"maps"
	"math/rand/v2"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"

	"kvd/internal/replica/peer/address"
)

// maxClones limits the rejected instances that are remembered for one member.
const maxClones = 16

// errClone is the response to a process that runs under the ID of another one.
var errClone = errors.New("another process runs under this member ID")

func newInstance() address.Instance { return address.Instance(rand.Uint64() | 1) }

// instances records which process is accepted as another member, and which are its clones.
type instances struct {
	admitted atomic.Uint64
	checking sync.Mutex // held during a check, so that concurrent requests share its result
	// clones holds the URL of each clone's original. A clone stays rejected when its original stops,
	// because it does not know the votes that the original has cast since the copy.
	clones atomic.Pointer[map[address.Instance]string]
}

// forgetClones drops the rejections, which were based on URLs that the member no longer has.
func (in *instances) forgetClones() { in.clones.Store(nil) }

// originalOf returns the URL of the process that an instance is a clone of, or "" if the instance is
// admitted. It calls check only if no result is cached for the instance.
func (in *instances) originalOf(instance address.Instance, check func() string) string {
	if in.admitted.Load() == uint64(instance) {
		return ""
	}
	in.checking.Lock()
	defer in.checking.Unlock()
	known := in.clones.Load()
	switch {
	case in.admitted.Load() == uint64(instance):
		return ""
	case known != nil && (*known)[instance] != "":
		return (*known)[instance]
	}
	original := check()
	if original == "" {
		in.admitted.Store(uint64(instance))
		return ""
	}
	next := map[address.Instance]string{instance: original}
	if known != nil && len(*known) < maxClones {
		maps.Copy(next, *known)
	}
	in.clones.CompareAndSwap(known, &next)
	return original
}

// admitInstance checks that neither the sender of a Raft request nor this process is a clone. The
// first request from each process waits while this member asks the sender's address which process
// runs there. p is nil for an unknown sender. If admitInstance returns false, it has written the
// response.
func (l *links) admitInstance(w http.ResponseWriter, r *http.Request, p *peer) bool {
	if l.self.isolated.Load() {
		http.Error(w, errIsolated.Error(), http.StatusServiceUnavailable)
		return false
	}
	instance, err := strconv.ParseUint(r.Header.Get(headerInstance), 16, 64)
	if p == nil || err != nil { // etcd and kvd 1.9 do not identify their processes.
		return true
	}
	original := p.instances.originalOf(address.Instance(instance), func() string {
		o := l.directory.observe()
		o.Responses, _ = l.directory.queryAll(p.ctx, p.urls.all())
		return o.OriginalOf(p.id, address.Instance(instance))
	})
	if original == "" {
		return true
	}
	l.directory.reportSenderAsClone(r, original)
	http.Error(w, errClone.Error(), http.StatusPreconditionFailed)
	return false
}
