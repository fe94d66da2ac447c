package peer

import (
	"errors"
	"net/http"
	"path"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/listen"
	"kvd/internal/member"
)

const (
	writePiece = 64 << 10 // bytes per write; each write has its own deadline
	batchBytes = 1 << 20  // bytes encoded before they are written
	keepBytes  = 4 << 20  // a larger buffer is not reused
)

// stream handles a member's request to open one of the two streams.
func (t *Transport) stream(w http.ResponseWriter, r *http.Request) {
	if !method(w, r, http.MethodGet) {
		return
	}
	w.Header()[headerVersion] = []string{member.EtcdVersion}
	t.self.setClusterHeader(w)
	if err := t.self.compatible(r); err != nil {
		http.Error(w, err.Error(), http.StatusPreconditionFailed)
		return
	}
	var k kind
	switch path.Dir(r.URL.Path) {
	case "/raft/stream/msgapp":
		k = appends
	case "/raft/stream/message":
		k = everything
	default:
		http.Error(w, "invalid path", http.StatusNotFound)
		return
	}
	from, err := member.ParseID(path.Base(r.URL.Path))
	if err != nil {
		http.Error(w, "invalid from", http.StatusNotFound)
		return
	}
	p := t.streamRecipient(w, r, from)
	if p == nil {
		return
	}
	if !t.tasks.enter() {
		stopping(w)
		return
	}
	defer t.tasks.done()
	w.WriteHeader(http.StatusOK)
	p.write(k, w, r)
}

// streamRecipient returns the peer that is opening a stream. If the sender may not open one, it
// writes the error response and returns nil.
func (t *Transport) streamRecipient(w http.ResponseWriter, r *http.Request, from member.ID) *peer {
	known := t.recipients.Load()
	if t.self.removed(from) {
		t.limitedLog.warn("rejected a stream request from a removed member", from.String(), "remote-peer-id", from.String())
		t.RejectedAsRemoved(r)
		http.Error(w, "removed member", http.StatusGone)
		return nil
	}
	p := known.peers[from]
	if p == nil {
		h := r.Header.Clone()
		h.Set(headerFrom, from.String())
		t.addRemote(h)
		t.limitedLog.warn("rejected a stream request from an unknown member", from.String(), "remote-peer-id", from.String())
		http.Error(w, "error sender not found", http.StatusNotFound)
		return nil
	}
	if to := r.Header.Get(headerTo); to != t.o.Member.String() {
		t.limitedLog.warn("rejected a stream request addressed to another member", from.String(), "remote-peer-id", from.String(), "to", to)
		http.Error(w, errNotForUs.Error(), http.StatusPreconditionFailed)
		return nil
	}
	if !t.admitInstance(w, r, p) {
		return nil
	}
	p.dialedAt.Store(new(r.Header.Get(headerDialed)))
	p.program.Store(&member.Program{Version: r.Header.Get(headerVersion), Kvd: r.Header.Get(headerHistory) != ""})
	p.retryStreams()
	return p
}

// stopping writes the response to a request that arrives while the transport is not running.
func stopping(w http.ResponseWriter) {
	http.Error(w, "the member is not running", http.StatusServiceUnavailable)
}

// writer writes one stream.
type writer struct {
	*peer
	kind     kind
	codec    encoder
	response http.ResponseWriter
	out      *http.ResponseController
	batch    []*raftpb.Message
	buf      []byte
}

// errClosedByReader means that the member has closed its stream.
var errClosedByReader = errors.New("the peer closed the connection")

// write serves a stream until it is replaced, it fails, or the member is removed. It runs on the
// request's goroutine.
func (p *peer) write(k kind, response http.ResponseWriter, r *http.Request) {
	w := &writer{peer: p, kind: k, codec: k.encoder(), response: response, out: http.NewResponseController(response)}
	o, lost := p.outStreams[k].attach()
	p.lost(lost)
	if err := w.flush(); err != nil { // The member is waiting for the headers.
		w.failed(o, err, 0)
		return
	}
	p.status.up()
	p.logger.Info(streamEstablished, "stream", k.String(), "direction", "writing", "remote-addr", r.RemoteAddr)
	tick := time.NewTicker(p.links.o.ReadTimeout / 3)
	defer tick.Stop()
	dismissed := listen.DismissalOf(r).Done()
	for {
		var err error
		sent := 0
		select {
		case <-o.wake:
			w.batch = p.outStreams[k].dequeue(o, w.batch[:0])
			sent = len(w.batch)
			err = w.messages()
			clear(w.batch)
		case <-tick.C:
			w.buf = w.codec.heartbeat(w.buf[:0])
			err = w.send()
		case <-o.replaced:
			p.logger.Info("a stream to remote peer was replaced", "stream", k.String())
			return
		case <-dismissed:
			w.finish(o)
			return
		case <-r.Context().Done():
			err = errClosedByReader
		case <-p.ctx.Done():
			p.outStreams[k].detach(o)
			return
		case <-p.links.draining:
			_, rest := p.outStreams[k].detach(o)
			p.lost(len(rest))
			return
		}
		if err != nil {
			w.failed(o, err, sent)
			return
		}
	}
}

// finish ends a stream without losing messages. The member then opens a new stream with its current
// certificate. Until it does, messages are posted.
func (w *writer) finish(o *streamWriter) {
	_, w.batch = w.outStreams[w.kind].detach(o)
	if w.messages() != nil {
		w.lost(len(w.batch))
	}
}

// messages encodes and sends w.batch.
func (w *writer) messages() error {
	w.buf = w.buf[:0]
	for _, m := range dropSuperseded(w.batch) {
		b, err := w.codec.message(w.buf, m)
		if err != nil {
			return err
		}
		w.buf = b
		if len(b) < batchBytes {
			continue
		}
		if err := w.put(); err != nil {
			return err
		}
		w.buf = w.buf[:0]
	}
	err := w.send()
	if cap(w.buf) > keepBytes {
		w.buf = nil
	}
	return err
}

// send writes the buffer, and flushes everything written before.
func (w *writer) send() error {
	if err := w.put(); err != nil {
		return err
	}
	return w.flush()
}

func (w *writer) put() error {
	w.count.sentBytes.Add(float64(len(w.buf)))
	for piece := range slices.Chunk(w.buf, writePiece) {
		if err := w.deadline(); err != nil {
			return err
		}
		if _, err := w.response.Write(piece); err != nil {
			return err
		}
	}
	return nil
}

func (w *writer) flush() error {
	if err := w.deadline(); err != nil {
		return err
	}
	return w.out.Flush()
}

func (w *writer) deadline() error {
	return w.out.SetWriteDeadline(time.Now().Add(w.links.o.WriteTimeout))
}

// failed closes a stream that broke while n messages were being sent.
func (w *writer) failed(o *streamWriter, err error, n int) {
	open, rest := w.outStreams[w.kind].detach(o)
	w.lost(len(rest) + n)
	if !open {
		return // another stream has replaced it
	}
	w.status.down("write the "+w.kind.String()+" stream", err)
	w.links.limitedLog.warn("lost a stream to remote peer", w.id.String()+" "+w.kind.String(), "remote-peer-id", w.id.String(),
		"stream", w.kind.String(), "error", err)
}
