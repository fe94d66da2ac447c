package http2

import "golang.org/x/net/http2"

// readyExchanges is the queue of exchanges that the read goroutine will run inline. They wait until
// no complete frame is left in the input, so that BeforeRun can prepare for the whole batch.
type readyExchanges struct {
	all  [8]Exchange
	next int // index in all of the next exchange to run
	end  int // index in all after the last exchange
}

func (r *readyExchanges) add(e Exchange) {
	r.all[r.end] = e
	r.end++
}

func (r *readyExchanges) empty() bool { return r.end == 0 }

// pop removes and returns the next exchange. The queue must not be empty.
func (r *readyExchanges) pop() Exchange {
	e := r.all[r.next]
	r.all[r.next] = nil
	r.next++
	if r.next == r.end {
		r.next = 0
		r.end = 0
	}
	return e
}

// mustRunReady reports whether the queued exchanges must run before the next frame is handled. That
// is the case if the frame could affect one of them, if the queue is full, or if the read goroutine
// might block.
func (r *reader) mustRunReady() bool {
	kind, complete := r.in.peek()
	switch kind {
	case http2.FrameHeaders, http2.FrameData, http2.FrameWindowUpdate:
		return !complete || r.failure != nil || r.ready.end == len(r.ready.all) || r.abandoned.Load() > 0
	}
	return true
}

// runReady runs the queued exchanges and reports whether the caller is still the read goroutine. If
// it is not, the new read goroutine runs the remaining exchanges.
func (r *reader) runReady() bool {
	if queue := &r.ready; queue.end-queue.next > 1 && r.server.o.BeforeRun != nil {
		r.server.o.BeforeRun(r.value, queue.all[queue.next:queue.end])
	}
	for !r.ready.empty() {
		run := r.ready.pop()
		seq := r.handoff.begin()
		finished := run.Run()
		if !r.handoff.end(seq) {
			r.flush(true)
			return false
		}
		if finished && run.stream().detached {
			run.Free()
		}
	}
	return true
}
