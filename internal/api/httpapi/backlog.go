package httpapi

import (
	"sync"

	"kvd/internal/api/admission"
)

// responseCost is the memory charged per byte of a JSON response. It also covers the decoded
// message.
const responseCost = 2

// backlog charges the responses to one request to the memory budget while they are being written.
// They are not charged to an account, because only the services know the caller's identity.
type backlog struct {
	*admission.Backlog

	mu    sync.Mutex
	abort func() // aborts the write in progress; nil if there is none
}

func (h *jsonHandler) newBacklog(address string) *backlog {
	b := &backlog{}
	b.Backlog = h.memory.Responses.NewBacklog(admission.Client{Address: address, Close: b.abortWrite})
	return b
}

// begin charges a response of the given size to the budget until end is called.
func (b *backlog) begin(size int, abort func()) {
	b.mu.Lock()
	b.abort = abort
	b.mu.Unlock()
	b.Set(responseCost*size, true)
}

func (b *backlog) end() {
	b.Set(0, true)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.abort = nil
}

func (b *backlog) abortWrite() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.abort != nil {
		b.abort()
	}
}
