package rpc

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
