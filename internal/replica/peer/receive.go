package peer

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
)

// maxSnapshotMessage limits the Raft message that precedes a database image. That message includes
// the membership.
const maxSnapshotMessage = 64 << 20

// requireMethod reports whether the request's method is want. If not, it writes etcd's 405 response.
func requireMethod(w http.ResponseWriter, r *http.Request, want string) bool {
	if r.Method == want {
		return true
	}
	w.Header().Set("Allow", want)
	http.Error(w, "Method Not Allowed", http.StatusMethodNotAllowed)
	return false
}

// requestBody wraps a request body so that each read times out after limit, and reading is
// interrupted when the transport stops. After an error, every read fails.
type requestBody struct {
	body    io.Reader
	control *http.ResponseController
	limit   time.Duration
	read    int64
	err     error

	mu       sync.Mutex
	canceled bool // the transport has stopped
}

// body wraps the body of a request. The caller must call done when it has finished reading.
func (l *links) body(w http.ResponseWriter, r *http.Request) (b *requestBody, done func() bool) {
	b = &requestBody{body: r.Body, control: http.NewResponseController(w), limit: l.options.ReadTimeout}
	return b, context.AfterFunc(l.ctx, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.canceled = true
		b.control.SetReadDeadline(time.Now()) //nolint:errcheck // if deadlines are unsupported, the read ends with the connection
	})
}

// Read implements io.Reader.
func (b *requestBody) Read(p []byte) (int, error) {
	if b.err == nil {
		b.err = b.deadline(time.Now().Add(b.limit))
	}
	if b.err != nil {
		return 0, b.err
	}
	var n int
	n, b.err = b.body.Read(p)
	b.read += int64(n)
	if errors.Is(b.err, io.EOF) {
		// The server keeps reading to detect a closed connection. Clear the deadline, or it would
		// close the connection while the request is being served.
		if err := b.deadline(time.Time{}); err != nil {
			b.err = err
		}
	}
	return n, b.err
}

func (b *requestBody) deadline(at time.Time) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.canceled {
		return context.Canceled
	}
	return b.control.SetReadDeadline(at)
}

// servePost handles a POST request with one Raft message.
func (t *Transport) servePost(w http.ResponseWriter, r *http.Request) {
	if !t.acceptPost(w, r) {
		return
	}
	defer t.tasks.done()
	known := t.recipients.Load()
	sender, _ := member.ParseID(r.Header.Get(headerFrom)) // 0 on error, which matches no member
	failures := t.metrics.receivedFailures.WithLabelValues(known.label(sender))
	body, done := t.body(w, r)
	defer done()
	var all bytes.Buffer // grows as data arrives; Content-Length is not trusted
	limit := int64(t.options.MaxMessageBytes)
	if n, err := all.ReadFrom(io.LimitReader(body, limit+1)); err != nil || n > limit {
		t.limitedLog.warn("failed to read a posted Raft message", requester(r), "remote-addr", r.RemoteAddr, "bytes", n, "error", err)
		failures.Inc()
		http.Error(w, "error reading raft message", http.StatusBadRequest)
		return
	}
	m, err := parseMessage(all.Bytes())
	if err != nil {
		t.limitedLog.warn("failed to decode a posted Raft message", requester(r),
			"remote-addr", r.RemoteAddr, "bytes", body.read, "error", err)
		failures.Inc()
		http.Error(w, "error unmarshalling raft message", http.StatusBadRequest)
		return
	}
	t.metrics.receivedBytes.WithLabelValues(known.label(member.ID(m.GetFrom()))).Add(float64(body.read))
	if !t.admitPosted(w, m) {
		return
	}
	t.raft.Deliver(m)
	w.WriteHeader(http.StatusNoContent)
}

// acceptPost checks the sender of a POST request before the body is read. If it returns true, the
// caller must call t.tasks.done.
func (t *Transport) acceptPost(w http.ResponseWriter, r *http.Request) bool {
	if !requireMethod(w, r, http.MethodPost) {
		return false
	}
	t.self.setClusterHeader(w)
	if err := t.self.compatible(r); err != nil {
		http.Error(w, err.Error(), http.StatusPreconditionFailed)
		return false
	}
	sender, _ := member.ParseID(r.Header.Get(headerFrom)) // 0 on error, which matches no member
	if !t.admitInstance(w, r, t.recipients.Load().peers[sender]) {
		return false
	}
	if !t.tasks.enter() {
		writeNotRunning(w)
		return false
	}
	t.addRemote(r.Header)
	if err := t.checkSender(r.Context(), sender); err != nil {
		t.tasks.done()
		t.limitedLog.warn("rejected a message from a member that may belong to the cluster that this member left in a recovery",
			sender.String(), "from", sender.String(), "remote-addr", r.RemoteAddr, "error", err)
		http.Error(w, errNotMember.Error(), http.StatusPreconditionFailed)
		return false
	}
	return true
}

// admitPosted checks a posted message. If it rejects the message, it writes the response and
// returns false. A removed member gets 403, so that it learns of its removal. A misaddressed
// message gets 412, because etcd would interpret 403 as its own removal.
func (t *Transport) admitPosted(w http.ResponseWriter, m *raftpb.Message) bool {
	switch err := t.self.checkRecipient(m); {
	case err == nil:
		return true
	case errors.Is(err, errFromRemoved):
		jsonError(w, http.StatusForbidden, err.Error())
	default:
		http.Error(w, err.Error(), http.StatusPreconditionFailed)
	}
	return false
}

// jsonError writes an error response in JSON.
func jsonError(w http.ResponseWriter, status int, text string) {
	writeJSON(w, status, map[string]string{"message": text})
}

// writeJSON writes a JSON response without a trailing newline.
func writeJSON(w http.ResponseWriter, status int, value any) {
	b, err := json.Marshal(value)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	w.Write(b) //nolint:errcheck // the requesting member has disconnected
}

// serveSnapshot handles a POST request with a snapshot: a Raft message followed by the database.
func (t *Transport) serveSnapshot(w http.ResponseWriter, r *http.Request) {
	began := time.Now()
	metrics := t.metrics.receiving
	if !t.acceptPost(w, r) {
		metrics.failed.WithLabelValues(unknownSender).Inc()
		return
	}
	defer t.tasks.done()
	known := t.recipients.Load()
	sender, _ := member.ParseID(r.Header.Get(headerFrom)) // 0 on error, which matches no member
	from := known.label(sender)
	reject := func(status int, text string) {
		metrics.failed.WithLabelValues(from).Inc()
		http.Error(w, text, status)
	}
	encoded, done := t.body(w, r)
	defer done()
	body := &countingReader{from: encoded} // the metrics count decompressed bytes
	if r.Header.Get(headerEncoding) == snapshotEncoding {
		body.from = newDecompressor(encoded)
	}
	m, err := readHead(body)
	if err != nil {
		t.limitedLog.warn("failed to decode the Raft message of a posted snapshot", requester(r), "remote-addr", r.RemoteAddr, "error", err)
		t.metrics.receivedFailures.WithLabelValues(from).Inc()
		reject(http.StatusBadRequest, fmt.Sprintf("failed to decode raft message (%v)", err))
		return
	}
	if m.GetType() != raftpb.MsgSnap {
		t.limitedLog.warn("a posted snapshot has the wrong Raft message type", requester(r), "remote-addr", r.RemoteAddr,
			"message-type", m.GetType().String())
		reject(http.StatusBadRequest, "wrong raft message type")
		return
	}
	if !t.admitPosted(w, m) {
		metrics.failed.WithLabelValues(from).Inc()
		return
	}
	metrics.inflight.WithLabelValues(from).Inc()
	defer metrics.inflight.WithLabelValues(from).Dec()
	log := t.logger.With("from", member.ID(m.GetFrom()).String(), "snapshot-index", m.GetSnapshot().GetMetadata().GetIndex())
	log.Info("receiving database snapshot", "remote-addr", r.RemoteAddr)
	err = t.receive(r.Context(), m, body)
	t.metrics.receivedBytes.WithLabelValues(from).Add(float64(body.read))
	if err != nil {
		log.Warn("failed to receive database snapshot", "bytes", body.read, "error", err)
		reject(http.StatusInternalServerError, fmt.Sprintf("failed to save KV snapshot (%v)", err))
		return
	}
	w.WriteHeader(http.StatusNoContent)
	metrics.done.WithLabelValues(from).Inc()
	metrics.seconds.WithLabelValues(from).Observe(time.Since(began).Seconds())
}

// countingReader counts the bytes that are read through it.
type countingReader struct {
	from io.Reader
	read int64
}

// Read implements io.Reader.
func (c *countingReader) Read(p []byte) (int, error) {
	n, err := c.from.Read(p)
	c.read += int64(n)
	return n, err
}

// receive passes a snapshot to raft, with a context that is canceled when the request ends or the
// transport stops.
func (t *Transport) receive(ctx context.Context, m *raftpb.Message, body io.Reader) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(t.ctx, cancel)()
	return t.raft.Receive(ctx, m, body)
}

// readHead reads the message that precedes an image, without reading past it.
func readHead(body io.Reader) (*raftpb.Message, error) {
	s := &streamSource{limit: maxSnapshotMessage, r: body}
	m, err := s.frame()
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	return m, err
}
