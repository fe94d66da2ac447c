package http2

import (
	"hash/maphash"
	"runtime"
	"slices"
	"sync"
	"weak"

	"golang.org/x/net/http2/hpack"
)

// sharedHeaders finds the headers that other connections have: many clients send the same, and a header
// with what rpc makes of it takes more memory than all else of an idle connection. It keeps none
// alive, so that a client's secrets leave memory with its connection.
type sharedHeaders struct {
	seed maphash.Seed
	// byHash has weak pointers. They are made and read outside any lock, as that may wait for the collector.
	byHash sync.Map
}

func newSharedHeaders() *sharedHeaders { return &sharedHeaders{seed: maphash.MakeSeed()} }

func (s *sharedHeaders) hash(fields []hpack.HeaderField) uint64 {
	var h maphash.Hash
	h.SetSeed(s.seed)
	for _, f := range fields {
		h.WriteString(f.Name)
		h.WriteByte(0) // is in no name
		h.WriteString(f.Value)
		h.WriteByte(0)
	}
	return h.Sum64()
}

// find returns the header with these fields, or nil.
func (s *sharedHeaders) find(fields []hpack.HeaderField) *Header {
	if p, ok := s.byHash.Load(s.hash(fields)); ok {
		if h := p.(weak.Pointer[Header]).Value(); h != nil && slices.Equal(h.Fields, fields) {
			return h
		}
	}
	return nil
}

// add adds a header until no connection has it any more.
func (s *sharedHeaders) add(h *Header) {
	hash, p := s.hash(h.Fields), weak.Make(h)
	s.byHash.Store(hash, p)
	runtime.AddCleanup(h, func(hash uint64) { s.byHash.CompareAndDelete(hash, p) }, hash)
}
