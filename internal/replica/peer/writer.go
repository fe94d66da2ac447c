package peer

import (
	"context"
	"errors"
	"net/http"
	"path"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/transport/listen"
)

const (
	writeChunkBytes = 64 << 10 // bytes per write; each write has its own timeout
	batchBytes      = 1 << 20  // bytes encoded before they are written
	keepBytes       = 4 << 20  // a larger buffer is not reused
)

// serveStream handles a member's request to open one of the two streams.
func (t *Transport) serveStream(w http.ResponseWriter, r *http.Request) {
	if !requireMethod(w, r, http.MethodGet) {
		return
	}
	w.Header()[headerVersion] = []string{member.EtcdVersion}
	t.self.setClusterHeader(w)
	if t.self.mayReportReplacement(r) {
		t.rejectRemoved(w, requester(r))
		return
	}
	if err := t.self.compatible(r); err != nil {
		http.Error(w, err.Error(), http.StatusPreconditionFailed)
		return
	}
	var k streamKind
	switch path.Dir(r.URL.Path) {
	case "/raft/stream/msgapp":
		k = appendStream
	case "/raft/stream/message":
		k = generalStream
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
		writeNotRunning(w)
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
		t.rejectRemoved(w, from.String())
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
	if to := r.Header.Get(headerTo); to != t.options.Member.String() {
		t.limitedLog.warn("rejected a stream request addressed to another member", from.String(), "remote-peer-id", from.String(), "to", to)
		http.Error(w, errWrongRecipient.Error(), http.StatusPreconditionFailed)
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

// rejectRemoved writes the response from which the sender of a stream request learns that it has been removed.
func (t *Transport) rejectRemoved(w http.ResponseWriter, sender string) {
	t.limitedLog.warn("rejected a stream request from a removed member", sender, "remote-peer-id", sender)
	http.Error(w, "removed member", http.StatusGone)
}

// writeNotRunning writes the response to a request that arrives while the transport is not running.
func writeNotRunning(w http.ResponseWriter) {
	http.Error(w, "the member is not running", http.StatusServiceUnavailable)
}

// writer writes one stream.
type writer struct {
	*peer
	kind     streamKind
	request  *streamWriter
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
//
// Writes have no deadline until the stream has to end. A write that times out would break the
// connection, which may be the only one that can be had.
func (p *peer) write(k streamKind, response http.ResponseWriter, r *http.Request) {
	w := &writer{peer: p, kind: k, codec: k.encoder(), response: response, out: http.NewResponseController(response)}
	ctx, cancel := context.WithCancel(p.ctx)
	defer context.AfterFunc(p.links.draining, cancel)()
	hasDeadline := make(chan struct{})
	context.AfterFunc(ctx, func() {
		defer close(hasDeadline)
		_ = w.out.SetWriteDeadline(time.Now().Add(p.links.options.WriteTimeout)) // It fails only if the connection is closed.
	})
	var lost int
	w.request, lost = p.outStreams[k].attach(cancel)
	p.lost(lost)
	w.run(ctx, r)
	cancel()
	<-hasDeadline // The server writes the end of the response.
}

func (w *writer) run(ctx context.Context, r *http.Request) {
	stream := &w.outStreams[w.kind]
	if err := w.send(); err != nil { // The member is waiting for the headers.
		w.failed(err, 0)
		return
	}
	w.status.up()
	w.logger.Info(streamEstablished, "stream", w.kind.String(), "direction", "writing", "remote-addr", r.RemoteAddr)
	tick := time.NewTicker(w.links.options.ReadTimeout / 3)
	defer tick.Stop()
	dismissed := listen.DismissalOf(r).Done()
	for {
		var err error
		sent := 0
		select {
		case <-w.request.wake:
			w.batch = stream.dequeue(w.request, w.batch[:0])
			sent = len(w.batch)
			err = w.messages()
			clear(w.batch)
		case <-tick.C:
			stream.confirm(w.request)
			w.buf = w.codec.heartbeat(w.buf[:0])
			err = w.send()
		case <-dismissed:
			w.finish()
			return
		case <-r.Context().Done():
			err = errClosedByReader
		case <-ctx.Done():
			_, rest := stream.detach(w.request)
			if w.ctx.Err() == nil { // The stream was replaced, or the server is stopping.
				w.lost(len(rest))
			}
			return
		}
		if err != nil {
			w.failed(err, sent)
			return
		}
	}
}

// finish ends a stream without losing messages. The member then opens a new stream with its current
// certificate. Until it does, messages are posted.
func (w *writer) finish() {
	_, w.batch = w.outStreams[w.kind].detach(w.request)
	w.request.cancel()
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
	defer w.request.stallsAt.Store(0)
	if err := w.put(); err != nil {
		return err
	}
	w.beginWrite()
	return w.out.Flush()
}

func (w *writer) put() error {
	w.count.sentBytes.Add(float64(len(w.buf)))
	for chunk := range slices.Chunk(w.buf, writeChunkBytes) {
		w.beginWrite()
		if _, err := w.response.Write(chunk); err != nil {
			return err
		}
	}
	return nil
}

// beginWrite makes the stream count as stalled if the next write takes WriteTimeout.
func (w *writer) beginWrite() {
	w.request.stallsAt.Store(int64(time.Since(w.request.opened) + w.links.options.WriteTimeout))
}

// failed closes a stream that broke while n messages were being sent.
func (w *writer) failed(err error, n int) {
	closed, rest := w.outStreams[w.kind].detach(w.request)
	w.lost(len(rest) + n)
	if !closed {
		return // another request has the stream open
	}
	w.status.down("write the "+w.kind.String()+" stream", err)
	w.links.limitedLog.warn("lost a stream to remote peer", w.id.String()+" "+w.kind.String(), "remote-peer-id", w.id.String(),
		"stream", w.kind.String(), "error", err)
}

// dropSuperseded removes the messages that a later message in the batch makes redundant.
//
// Under a high write rate, a leader often sends its commit index in an empty MsgApp just before
// more entries, and a follower responds to every MsgApp. While a leader probes a follower's log, it
// repeats the same entries after every heartbeat, which is faster than a slow link can carry them.
// Dropping the redundant ones is safe, because raft tolerates lost messages and the later message
// carries the same information.
func dropSuperseded(batch []*raftpb.Message) []*raftpb.Message {
	var entries, response *raftpb.Message // the next MsgApp and MsgAppResp that will be sent
	kept := len(batch)
	for i := len(batch) - 1; i >= 0; i-- {
		m := batch[i]
		switch m.GetType() {
		case raftpb.MsgApp:
			if coversAppend(entries, m) {
				continue
			}
			entries = m
		case raftpb.MsgAppResp:
			if coversIndex(response, m) {
				continue
			}
			response = m
		}
		kept--
		batch[kept] = m
	}
	clear(batch[:kept])
	return batch[kept:]
}

// coversAppend reports whether later supersedes m, a MsgApp. It must refer to the same previous
// entry, and have at least the same entries and commit index.
func coversAppend(later, m *raftpb.Message) bool {
	return later != nil && later.GetTerm() == m.GetTerm() && later.GetIndex() == m.GetIndex() &&
		later.GetLogTerm() == m.GetLogTerm() && later.GetCommit() >= m.GetCommit() &&
		len(later.GetEntries()) >= len(m.GetEntries())
}

// coversIndex reports whether later supersedes m, a MsgAppResp. Both must be acknowledgments in the
// same term, and later must cover at least the same index.
func coversIndex(later, m *raftpb.Message) bool {
	return later != nil && later.GetTerm() == m.GetTerm() && !later.GetReject() && !m.GetReject() &&
		later.GetIndex() >= m.GetIndex()
}
