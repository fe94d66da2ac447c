package rpc

import (
	"encoding/binary"
	"errors"
	"io"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"kvd/internal/budget"
)

const messageHeaderLen = 5 // a flag for compression, and the length

// inbox holds what the client of a streaming call has sent and the handler has not read.
type inbox struct {
	call     *call
	mu       sync.Mutex
	more     sync.Cond
	buf      []byte
	consumed int   // bytes of buf for which the window was opened already
	endErr   error // why no more input comes; io.EOF: the request is complete

	request *budget.Request // counts buf; nil: that is short
	counted int
}

func newInbox(c *call) *inbox {
	i := &inbox{call: c}
	i.more.L = &i.mu
	return i
}

// messageLength returns the length in the header of a message.
func messageLength(b []byte, most int) (int, error) {
	n := int(binary.BigEndian.Uint32(b[1:]))
	if n > most {
		return 0, status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. %d)", n, most)
	}
	return n, nil
}

// unaryBody is the body of a unary call. It needs no lock: the reading goroutine fills it before the
// handler runs.
type unaryBody struct {
	head      [messageHeaderLen]byte
	headLen   uint8
	size      int                       // of the message, once head is complete
	buf       []byte                    // what has come of the message
	admission atomic.Pointer[admission] // nil: the message is not counted
}

// add adds a part of the body, and reports whether the message is complete. The message has memory of
// its own, of its exact size, because a handler may keep it.
func (u *unaryBody) add(part []byte, most int) (complete bool, err error) {
	if u.headLen < messageHeaderLen {
		n := copy(u.head[u.headLen:], part)
		if u.headLen, part = u.headLen+uint8(n), part[n:]; u.headLen < messageHeaderLen {
			return false, nil
		}
		if u.size, err = messageLength(u.head[:], most); err != nil {
			return false, err
		}
	}
	// The buffer grows with the input: a client could announce a length and send nothing.
	part = part[:min(len(part), u.size-len(u.buf))]
	if need := len(u.buf) + len(part); need > cap(u.buf) {
		u.buf = append(make([]byte, 0, min(max(need, 2*cap(u.buf)), u.size)), u.buf...)
	}
	u.buf = append(u.buf, part...)
	return len(u.buf) == u.size, nil
}

// flag returns whether the message is compressed.
func (u *unaryBody) flag() byte { return u.head[0] }

// take returns the complete message, which the call then no longer keeps.
func (u *unaryBody) take() []byte {
	message := u.buf
	u.buf = nil
	return message
}

// addStreamed adds a part of the body of a streaming call.
func (i *inbox) addStreamed(part []byte, last bool) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.endErr != nil {
		return
	}
	i.buf = append(i.buf, part...)
	if last {
		i.endErr = io.EOF
	}
	i.countLocked()
	i.more.Signal()
}

// countLocked brings the budget up to date with the buffer.
func (i *inbox) countLocked() {
	switch n := len(i.buf); {
	case n <= budget.Free && i.request == nil:
	case n <= budget.Free:
		i.request.Done()
		i.request, i.counted = nil, 0
	case i.request == nil:
		var r *budget.Request
		r = i.call.beginRequest(func() {
			go func() { i.end(exhausted(r.Err())) }()
		})
		i.request = r
		fallthrough
	case n > i.counted || n < i.counted-budget.Free:
		i.request.Add(n - i.counted)
		i.counted = n
	}
}

// end ends the input of a streaming call before its client has. For a unary call i is nil.
func (i *inbox) end(why error) {
	if i == nil {
		return
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.endErr == nil || errors.Is(i.endErr, io.EOF) {
		i.endErr, i.buf = why, nil
		i.countLocked()
	}
	i.more.Signal()
}

// next waits for the next message of a streaming call. It returns io.EOF after the last.
func (i *inbox) next(most int) (flag byte, message mem.BufferSlice, err error) {
	i.mu.Lock()
	defer i.mu.Unlock()
	for {
		if len(i.buf) >= messageHeaderLen {
			n, err := messageLength(i.buf, most)
			if err != nil {
				return 0, nil, err
			}
			if end := messageHeaderLen + n; len(i.buf) >= end {
				flag = i.buf[0]
				message = i.takeMessage(n)
				i.countLocked()
				i.call.Consume(end - min(i.consumed, end))
				i.consumed = max(i.consumed-end, 0)
				return flag, message, nil
			}
		}
		if i.endErr != nil {
			return 0, nil, i.endError()
		}
		// Open the window: it may be smaller than the message.
		i.call.Consume(len(i.buf) - i.consumed)
		i.consumed = len(i.buf)
		i.more.Wait()
	}
}

// takeMessage removes a message of n bytes from the buffer. If more input follows, the message is
// copied, so that it does not keep the whole buffer in memory.
func (i *inbox) takeMessage(n int) mem.BufferSlice {
	end := messageHeaderLen + n
	message := i.buf[messageHeaderLen:end:end]
	if i.buf = i.buf[end:]; len(i.buf) == 0 {
		i.buf = nil
	} else {
		message = append(make([]byte, 0, n), message...)
	}
	return mem.BufferSlice{mem.SliceBuffer(message)}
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
