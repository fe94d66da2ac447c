package http2

// memoryShare tracks the memory used by one connection's open requests, excluding their bodies. It
// is guarded by Conn.mu.
type memoryShare struct {
	bytes    int64
	reported int64 // the part that is counted in Server.requestMemory
}

const (
	// requestOverhead is the approximate memory use of an open request, excluding its header.
	requestOverhead = 2 << 10
	// headerMemoryFactor is the memory that a header uses per byte of its list size. The header is
	// stored in two forms.
	headerMemoryFactor = 3
	// reportStep is how much a connection's usage must change before it updates the server's
	// counter, which all connections share.
	reportStep = 64 << 10
)

// add adds n bytes, which may be negative. The caller must hold Conn.mu.
func (s *memoryShare) add(server *Server, n int64) {
	s.bytes += n
	if more := s.bytes - s.reported; more >= reportStep || more <= -reportStep {
		server.requestMemory.Add(more)
		s.reported = s.bytes
	}
}

// exceeded reports whether the open requests of all connections use more than Options.MaxOpenBytes
// and this connection uses more than half of an equal share. The caller must hold Conn.mu.
func (s *memoryShare) exceeded(server *Server) bool {
	limit := server.o.MaxOpenBytes
	if server.requestMemory.Load() <= limit {
		return false
	}
	server.mu.Lock()
	defer server.mu.Unlock()
	return s.bytes > limit/2/int64(len(server.conns))
}
