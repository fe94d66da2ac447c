package api

import (
	"errors"
	"fmt"

	"kvd/internal/api/admission"
	"kvd/internal/base/threshold"
	"kvd/internal/state/mvcc"
	"kvd/internal/state/watch"
)

const (
	// largeFragmentBytes is the fragment size for a large revision.
	largeFragmentBytes = threshold.LargeFragmentBytes
	// decodedEventBytes is the overhead of a decoded event in addition to its keys and values.
	decodedEventBytes = 128
)

// sendLarge sends the events of a large revision, using memory from the range budget. It sends
// fragments if the client has requested them, and a single response otherwise. Nothing else is sent
// on the stream in the meantime, because clients merge only consecutive fragments.
func (w *watchStream) sendLarge(r watchReply, m *watch.Message) error {
	threshold.Crossed(threshold.LargeRevision)
	t := m.Watcher.Tag.(*watcherTag)
	budget := w.watches.budget
	for {
		w.call.stream.Flush() // Earlier messages must not wait for this one.
		maxBytes := int(budget.Available())
		if t.fragment {
			maxBytes = min(maxBytes, largeFragmentBytes)
		}
		part, err := m.Large.NextPart(w.ctx, maxBytes)
		if err == nil && !part.Last && !t.fragment {
			err = admission.ErrNoMemory
		}
		if err != nil {
			return w.cancelLarge(r, m, err)
		}
		if part.Count == 0 { // The watcher's filters have removed all events.
			return nil
		}
		r.fragment = !part.Last
		if sent, err := w.sendPart(r, m, part); !sent || part.Last {
			return err
		}
	}
}

// sendPart sends one part, and holds its memory until the connection has taken it. If the part
// cannot be produced, sendPart cancels the watcher. An error terminates the stream.
func (w *watchStream) sendPart(r watchReply, m *watch.Message, part watch.Part) (sent bool, err error) {
	bytes := int64(part.Bytes)
	account := m.Watcher.Tag.(*watcherTag).account
	if w.call.stream.InProcess() {
		bytes = admission.DecodedCostFactor * (bytes + int64(part.Count)*decodedEventBytes)
	}
	memory := w.watches.budget.Reserve(&account.Account, nil)
	if err := memory.Await(w.ctx, bytes); err != nil {
		return false, w.cancelLarge(r, m, err)
	}
	defer memory.Release()
	events, err := m.Large.Encode(w.ctx, part)
	if err != nil {
		return false, w.cancelLarge(r, m, err)
	}
	if err = w.queue(r.encode([][]byte{events})); err == nil {
		err = w.awaitSent()
	}
	return err == nil, err
}

// cancelLarge cancels a watcher that cannot receive the events of m. If the events are too large,
// the response reports them as compacted although they are not. That makes clients read the keys
// again and watch from the new revision. After any other kind of cancellation, clients would
// request the same revision forever.
func (w *watchStream) cancelLarge(r watchReply, m *watch.Message, why error) error {
	r.header.Revision = 0
	r.fragment = false
	r.canceled = true
	switch {
	case w.ctx.Err() != nil:
		return w.endError(w.ctx)
	case errors.Is(why, mvcc.ErrCompacted):
		r.compacted = max(w.watches.hub.Compacted(), m.Revision+1)
	case errors.Is(why, admission.ErrNoMemory):
		limit := w.watches.budget.Available()
		r.compacted = m.Revision + 1
		r.reason = fmt.Sprintf("etcdserver: the events of revision %d need more memory than range-memory-bytes (%d) "+
			"allows at once; read the keys again and watch from the new revision, "+
			"or enable fragmentation on the watch; the cluster's operator can raise that option", m.Revision, limit)
		w.watches.budget.CountRejection()
		w.watches.logger.Warn("canceled a watcher because the events of one revision exceed range-memory-bytes",
			"revision", m.Revision, "range-memory-bytes", limit, "client", clientOf(w.ctx))
	default:
		r.header.Revision = m.Revision - 1
		r.reason = why.Error()
		w.watches.logger.Error("canceled a watcher because its history cannot be read", "error", why)
	}
	m.Watcher.Tag.(*watcherTag).failed = true
	m.Watcher.Fail()
	delete(w.idle, m.Watcher)
	return w.queue(r.encode(nil))
}
