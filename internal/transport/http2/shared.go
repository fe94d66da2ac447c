package http2

import (
	"hash/maphash"
	"runtime"
	"slices"
	"sync"
	"weak"

	"golang.org/x/net/http2/hpack"
)

// sharedHeaders deduplicates headers across connections. Many clients send identical headers.
// Sharing them matters because a header, together with the value that package rpc derives from it,
// uses more memory than the rest of an idle connection. The table holds only weak references, so a
// client's credentials do not stay reachable after its connection closes.
type sharedHeaders struct {
	seed maphash.Seed
	// byHash maps hashes to weak pointers. The pointers are created and dereferenced without
	// holding a lock, because both operations can wait for the garbage collector.
	byHash sync.Map
}

func newSharedHeaders() *sharedHeaders { return &sharedHeaders{seed: maphash.MakeSeed()} }

func (s *sharedHeaders) hash(fields []hpack.HeaderField) uint64 {
	var h maphash.Hash
	h.SetSeed(s.seed)
	for _, f := range fields {
		h.WriteString(f.Name)
		h.WriteByte(0) // a separator that cannot occur in a name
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

// add registers a header. The entry is removed when no connection references the header.
func (s *sharedHeaders) add(h *Header) {
	hash := s.hash(h.Fields)
	p := weak.Make(h)
	s.byHash.Store(hash, p)
	runtime.AddCleanup(h, func(hash uint64) { s.byHash.CompareAndDelete(hash, p) }, hash)
}
