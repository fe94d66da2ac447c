package rpc

import (
	"errors"
	"io"
	"net/http"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/transport/http2"
)

// inbox buffers the input of a streaming call until the handler reads it.
type inbox struct {
	stream *http2.Stream
	begin  func(onEnd func()) *admission.Request

	mu       sync.Mutex
	more     sync.Cond
	buf      []byte
	consumed int   // bytes of buf that were already returned to the flow-control window
	endErr   error // why no more input will arrive; io.EOF if the request is complete

	request *admission.Request // charges buf to the budget; nil while buf is small
	counted int

	inline inlineReceiver
}

func newInbox(c *call) *inbox {
	i := &inbox{stream: &c.Stream, begin: c.beginRequest}
	i.more.L = &i.mu
	return i
}

// add appends part of the request body. If it returns true, the caller must call offer.
func (i *inbox) add(part []byte, last bool) (offer bool) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.endErr != nil {
		return false
	}
	i.buf = append(i.buf, part...)
	if last {
		i.endErr = io.EOF
	}
	i.countLocked()
	switch p := &i.inline; {
	case p.offering: // the pending offer covers this data too
	case p.handle != nil && p.idle:
		p.offering = true
		return true
	default:
		i.more.Signal()
	}
	return false
}

// countLocked updates the memory budget to match the size of the buffer.
func (i *inbox) countLocked() {
	switch n := len(i.buf); {
	case n <= admission.MaxUncountedBytes && i.request == nil:
	case n <= admission.MaxUncountedBytes:
		i.request.Done()
		i.request = nil
		i.counted = 0
	case i.request == nil:
		var r *admission.Request
		r = i.begin(func() {
			// After ResourceExhausted, etcd's clients would not resume the watchers of a stream.
			go func() { i.end(status.Error(codes.Unavailable, "etcdserver: "+r.Err().Error())) }()
		})
		i.request = r
		fallthrough
	case n > i.counted || n < i.counted-admission.MaxUncountedBytes:
		i.request.Add(n - i.counted)
		i.counted = n
	}
}

// end aborts the input with the given error and discards buffered data. It does nothing on a nil
// receiver, which is the inbox of a unary call.
func (i *inbox) end(why error) {
	if i == nil {
		return
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.endErr == nil || errors.Is(i.endErr, io.EOF) {
		i.endErr = why
		i.buf = nil
		i.countLocked()
	}
	i.more.Signal()
}

// next waits for the next message. It returns io.EOF after the last one.
func (i *inbox) next(limit int) (flag byte, message []byte, err error) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.inline.idle = true
	defer func() { i.inline.idle = false }()
	for {
		if i.inline.offering {
			i.more.Wait()
			continue
		}
		if len(i.buf) >= messageHeaderLen {
			n, err := messageLength(i.buf, limit)
			if err != nil {
				return 0, nil, err
			}
			if end := messageHeaderLen + n; len(i.buf) >= end {
				flag = i.buf[0]
				message = i.takeMessage(n)
				i.takenLocked(end)
				return flag, message, nil
			}
		}
		if i.endErr != nil {
			return 0, nil, i.endError()
		}
		// Replenish the window, which may be smaller than the message.
		i.stream.Consume(len(i.buf) - i.consumed)
		i.consumed = len(i.buf)
		i.more.Wait()
	}
}

// takenLocked updates the budget and the window after n bytes were removed from the buffer.
func (i *inbox) takenLocked(n int) {
	i.countLocked()
	i.stream.Consume(n - min(i.consumed, n))
	i.consumed = max(i.consumed-n, 0)
}

// takeMessage removes a message of n bytes from the buffer. If more input follows, the message is
// copied, so that it does not keep the whole buffer in memory.
func (i *inbox) takeMessage(n int) []byte {
	end := messageHeaderLen + n
	message := i.buf[messageHeaderLen:end:end]
	i.buf = i.buf[end:]
	if len(i.buf) == 0 {
		i.buf = nil
	} else {
		message = append(make([]byte, 0, n), message...)
	}
	return message
}

func (i *inbox) endError() error {
	switch {
	case !errors.Is(i.endErr, io.EOF):
		return callerError(i.endErr)
	case len(i.buf) >= messageHeaderLen: // grpc-go ignores an incomplete message header
		return status.Error(codes.Internal, io.ErrUnexpectedEOF.Error())
	}
	return io.EOF
}

// Read reads the body of a request that is not gRPC. Flow control limits the buffered input to one
// window.
func (i *inbox) Read(p []byte) (int, error) {
	i.mu.Lock()
	defer i.mu.Unlock()
	for len(i.buf) == 0 {
		if i.endErr != nil {
			return 0, i.endErr
		}
		i.more.Wait()
	}
	n := copy(p, i.buf)
	i.buf = i.buf[n:]
	if len(i.buf) == 0 {
		i.buf = nil
	}
	i.countLocked()
	i.stream.Consume(n)
	return n, nil
}

// complete reports whether the whole request has arrived.
func (i *inbox) complete() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	return errors.Is(i.endErr, io.EOF)
}

// Close implements io.Closer.
func (i *inbox) Close() error {
	i.end(http.ErrBodyReadAfterClose)
	return nil
}

// MaxInlineMessages is the maximum number of messages that a ReceiveInline callback gets per call.
const MaxInlineMessages = 256

// ReceiveInline registers a callback that handles messages in the connection's read goroutine,
// which avoids waking the handler's goroutine.
//
// The callback is offered messages that arrive while the handler is blocked in Receive. It responds
// to the first n of them with Queue or QueueEncoded, and returns n. It must not block, do expensive
// work or retain the messages. Receive stays blocked while the callback runs, and then returns the
// remaining messages.
//
// ReceiveInline must be called before Receive. The callback is only an optimization: some messages
// are not offered to it, and on some streams none are.
func (s Stream) ReceiveInline(response func(messages [][]byte) (n int)) {
	n, ok := s.carrier.(*networkStream)
	if !ok || n.transport.o.Stats != nil {
		return
	}
	n.inbox.mu.Lock()
	defer n.inbox.mu.Unlock()
	n.inbox.inline.handle = response
}

// inlineReceiver is the part of an inbox that implements ReceiveInline. It is guarded by inbox.mu.
type inlineReceiver struct {
	handle   func([][]byte) int // the callback; nil if none is registered
	idle     bool               // the handler is waiting in next
	offering bool               // set by add and cleared by offer; inbox.next takes no message while it is set
	messages [][]byte           // scratch space for the callback's argument
}

// offer passes the buffered messages to the callback, and leaves the unhandled ones for inbox.next.
func (i *inbox) offer(limit int) {
	i.mu.Lock()
	defer i.mu.Unlock()
	p := &i.inline
	// Stop if the client is not reading. Sending would then block, which only the handler's
	// goroutine may do.
	for all := true; all && len(i.buf) > 0 && !i.stream.Backlogged(); {
		input := i.buf
		p.messages = appendPlainMessages(p.messages[:0], input, limit)
		if len(p.messages) == 0 {
			break
		}
		i.mu.Unlock()
		n := p.handle(p.messages)
		i.mu.Lock()
		taken := n * messageHeaderLen
		for _, m := range p.messages[:n] {
			taken += len(m)
		}
		all = n == len(p.messages)
		clear(p.messages)
		if i.buf == nil { // the call has ended
			break
		}
		i.buf = i.buf[taken:]
		if len(i.buf) == 0 {
			i.buf = reusable(input)
		}
		i.takenLocked(taken)
	}
	p.offering = false
	if len(i.buf) > 0 || i.endErr != nil {
		i.more.Signal()
	}
}

// appendPlainMessages appends the messages at the start of input, stopping at the first one that is
// incomplete or compressed.
func appendPlainMessages(messages [][]byte, input []byte, limit int) [][]byte {
	for len(input) >= messageHeaderLen && input[0] == 0 && len(messages) < MaxInlineMessages {
		n, err := messageLength(input, limit)
		if err != nil || len(input) < messageHeaderLen+n {
			break
		}
		messages = append(messages, input[messageHeaderLen:][:n])
		input = input[messageHeaderLen+n:]
	}
	return messages
}

// reusable returns buf, emptied, if it is small enough for an idle stream to keep. Otherwise it
// returns nil.
func reusable(buf []byte) []byte {
	const small = 64
	if cap(buf) > small {
		return nil
	}
	return buf[:0]
}
