package rpc

import (
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
)

// requestAdmission tracks a unary request in the memory budget. The handler starts once the request
// is both complete and admitted. Until the request is admitted, its flow-control window is not
// replenished.
type requestAdmission struct {
	call    *call
	request *admission.Request

	mu                        sync.Mutex
	asked, admitted, complete bool
	receiving                 bool // the request is counted in clientConn.receiving
	settled                   bool // the handler has started or will never start
}

// beginRequest registers a request of this call with the memory budget.
func (c *call) beginRequest(onEnd func()) *admission.Request {
	r := c.transport.o.Memory.Requests.Begin(c.conn.account(), onEnd)
	r.MayBlock = c.request.name == Lock || c.request.name == Campaign
	return r
}

// admit accounts for n more bytes of a request that is larger than admission.MaxUncountedBytes, and reports
// whether the caller must start the handler. Only the read goroutine may call it.
func (c *call) admit(n int, complete bool) (start bool) {
	a := c.body.admission.Load()
	if a == nil {
		a = &requestAdmission{call: c}
		a.request = c.beginRequest(func() { go a.evict() })
		c.body.admission.Store(a)
		if c.Err() != nil { // the deadline passed before the admission was stored, so nothing canceled it
			a.cancel()
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.settled {
		return false
	}
	a.complete = complete
	if complete {
		a.request.Complete()
	}
	if !a.asked && (complete || c.body.size > admission.MaxSmallRequestBytes) {
		a.asked = true
		a.admitted = a.request.Admit(c.body.size, func() { go a.resume() })
		if !a.admitted {
			c.Hold()
		}
	}
	if !a.admitted || !complete {
		a.request.Add(n)
	}
	return a.advanceLocked()
}

// advanceLocked updates the admission state and reports whether the caller must start the handler.
func (a *requestAdmission) advanceLocked() (start bool) {
	responses := a.call.transport.o.Memory.Responses
	a.setReceivingLocked(a.admitted && !a.complete)
	a.settled = a.admitted && a.complete
	if a.settled && responses.Exceeded() && a.call.Congested() { // its response would be dropped too
		a.request.Done()
		a.call.rejectExhausted(responses.UnreadError())
		return false
	}
	return a.settled
}

func (a *requestAdmission) setReceivingLocked(receiving bool) {
	switch {
	case receiving && !a.receiving:
		a.call.conn.receiving.Add(1)
	case !receiving && a.receiving:
		a.call.conn.receiving.Add(-1)
	}
	a.receiving = receiving
}

// resume continues a request that was admitted after waiting.
func (a *requestAdmission) resume() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.settled {
		return
	}
	a.admitted = true
	start := a.advanceLocked()
	a.call.Resume()
	if start {
		a.call.begin()
		a.call.transport.start(a.call)
	}
}

// evict fails a request that the budget evicted to free memory.
func (a *requestAdmission) evict() {
	if a.cancel() {
		a.call.rejectExhausted(a.request.Err())
	}
}

// rejectExhausted fails a call with ResourceExhausted. The handler must not have started.
func (c *call) rejectExhausted(why error) {
	c.out.end(exhausted(why)) //nolint:errcheck // end returns the error passed to it
	c.release()
	c.FlushSoon()
}

// cancel releases a request whose handler has not started, and reports whether it did so. It
// returns false on a nil receiver.
func (a *requestAdmission) cancel() bool {
	if a == nil {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.settled {
		return false
	}
	a.settled = true
	a.setReceivingLocked(false)
	a.request.Done()
	return true
}

// done releases the request's memory after the response. It does nothing on a nil receiver.
func (a *requestAdmission) done() {
	if a != nil {
		a.request.Done()
	}
}

// admitDecompressed waits until the budget admits a request whose size became known only after
// decompression. The caller must call Done on the result.
func (c *call) admitDecompressed(size int) (*admission.Request, error) {
	c.body.admission.Load().done() // holding the earlier reservation while waiting could deadlock all calls
	r := c.beginRequest(func() {})
	r.Add(size)
	r.Complete()
	err := r.Wait(c, size)
	if r.Err() == nil {
		return r, err
	}
	return r, exhausted(r.Err())
}

// pause reports whether to stop reading a connection that has requests waiting for admission. It
// never pauses a connection that is still receiving admitted requests, because the waiting requests
// depend on those finishing.
func (t *transport) pause(conn any) bool {
	return conn.(*clientConn).receiving.Load() == 0 && t.o.Memory.Requests.Congested()
}

// exhausted returns the status for a request that is rejected for lack of memory.
func exhausted(why error) error {
	return status.Error(codes.ResourceExhausted, "etcdserver: "+why.Error())
}
