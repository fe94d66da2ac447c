package rpc

import (
	"encoding/binary"
	"io"
	"sync/atomic"
)

const messageHeaderLen = 5 // a compression flag and a four-byte length

// messageLength returns the length from a message header, or an error if it exceeds limit.
func messageLength(b []byte, limit int) (int, error) {
	n := int(binary.BigEndian.Uint32(b[1:]))
	if n > limit {
		return 0, receiveTooLarge(n, limit)
	}
	return n, nil
}

// unaryBody collects the request of a unary call. It needs no lock, because the read goroutine
// fills it before the handler runs.
type unaryBody struct {
	head      [messageHeaderLen]byte
	headLen   uint8
	size      int                              // the message length; valid once head is complete
	buf       []byte                           // the bytes received so far
	ended     bool                             // the message is complete or rejected; further input is ignored
	err       error                            // why the message could not be received
	admission atomic.Pointer[requestAdmission] // nil if the message is not charged to the budget
}

// add appends part of the body and reports whether the message is complete. The message gets its
// own allocation of exactly its size, because a handler may retain it.
func (u *unaryBody) add(part []byte, last bool, limit int) (complete bool) {
	complete, u.err = u.append(part, limit)
	switch {
	case complete || u.err != nil || !last:
	case u.headLen < messageHeaderLen: // match the status that grpc-go returns
		u.err = io.EOF
	default:
		u.err = io.ErrUnexpectedEOF
	}
	u.ended = complete || u.err != nil
	return complete
}

func (u *unaryBody) append(part []byte, limit int) (complete bool, err error) {
	if u.headLen < messageHeaderLen {
		n := copy(u.head[u.headLen:], part)
		u.headLen = u.headLen + uint8(n)
		part = part[n:]
		if u.headLen < messageHeaderLen {
			return false, nil
		}
		u.size, err = messageLength(u.head[:], limit)
		if err != nil {
			return false, err
		}
	}
	part = part[:min(len(part), u.size-len(u.buf))]
	if need := len(u.buf) + len(part); need > cap(u.buf) {
		u.buf = append(make([]byte, 0, u.bufferSize(need)), u.buf...)
	}
	u.buf = append(u.buf, part...)
	return len(u.buf) == u.size, nil
}

// bufferSize returns the capacity for a new buffer that must hold need bytes. The buffer grows with
// the input, because a client could announce a large message and send nothing. An admitted request
// is already charged for its full size, so it gets a full-size buffer once a sixteenth of it has
// arrived. The rest is then copied only once.
func (u *unaryBody) bufferSize(need int) int {
	if need >= u.size/16 && u.admission.Load().granted() {
		return u.size
	}
	return min(max(need, 2*cap(u.buf)), u.size)
}

// granted reports whether the request's full size is charged to the budget. It returns false on a
// nil receiver.
func (a *requestAdmission) granted() bool {
	if a == nil {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.receiving
}

// flag returns the compression flag of the message.
func (u *unaryBody) flag() byte { return u.head[0] }

// takeMessage returns the complete message and drops the call's reference to it.
func (u *unaryBody) takeMessage() []byte {
	message := u.buf
	u.buf = nil
	return message
}
