package http2

import (
	"errors"
	"hash/maphash"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"weak"

	"golang.org/x/net/http/httpguts"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// Header is a request header. It is immutable, because requests with equal fields share one Header,
// even across connections.
type Header struct {
	Method string
	Path   string
	Fields []hpack.HeaderField // in the order received, without grpc-timeout
	Size   int                 // total payload bytes of the header's frames
	// Value is the result of Options.Prepare.
	Value any

	contentLength int64 // the declared length of the body; -1 if not given
	listSize      int   // size of all fields, as SETTINGS_MAX_HEADER_LIST_SIZE counts it
}

// recentHeader is the header of an earlier request on the same connection.
type recentHeader struct {
	*Header
	// numbers holds the fieldTable number that each field had when the header was last received. It
	// is empty if any field was not in the table.
	numbers []uint64
}

// timeoutField is stored separately from the other fields, because it is the only one that changes
// with every request.
const timeoutField = "grpc-timeout"

// headerReader reassembles and decodes header blocks.
type headerReader struct {
	table   fieldTable
	shared  *sharedHeaders
	prepare func(*Header) any
	maxSize int // maximum header size, as SETTINGS_MAX_HEADER_LIST_SIZE counts it

	stream        uint32 // the stream whose block is incomplete, or 0
	end           bool   // END_STREAM was set
	selfDependent bool   // the stream declared a priority dependency on itself, which is an error
	frameBytes    int    // total payload bytes of the header's frames
	block         []byte
	frames        int

	// The result of decoding the last block.
	known   *recentHeader // a recent header with the same fields; if nil, the result is in fields
	fields  []hpack.HeaderField
	numbers []uint64 // the fieldTable number of each field
	timeout string
	size    int
	err     error

	recent []*recentHeader // headers of recent requests, newest first
}

const (
	maxRecent      = 8
	maxRecentBytes = 4 << 10
	// maxContinuations limits the frames in one header block. A block reaches this limit only if
	// its frames are nearly empty.
	maxContinuations = 1 << 10
)

var errTooLarge = errors.New("http2: the header is too large")

func newHeaderReader(limit int, shared *sharedHeaders, prepare func(*Header) any) *headerReader {
	return &headerReader{
		maxSize: limit,
		shared:  shared,
		prepare: prepare,
		table:   fieldTable{limit: maxTableSize, maxString: limit},
	}
}

// emit appends a decoded field. After an error it discards further fields. The rest of the block is
// still decoded, because the HPACK table must stay synchronized with the client's.
func (r *headerReader) emit(number uint64, f *hpack.HeaderField) {
	r.size += int(f.Size())
	n := len(r.fields)
	switch {
	case r.err != nil:
	case r.size > r.maxSize:
		r.err = errTooLarge
	// already validated in an earlier header
	case len(r.recent) > 0 && n < len(r.recent[0].Fields) && r.recent[0].Fields[n] == *f:
		r.fields = append(r.fields, *f)
		r.numbers = append(r.numbers, number)
	case !httpguts.ValidHeaderFieldValue(f.Value), !validName(f.Name):
		r.err = http2.StreamError{Code: http2.ErrCodeProtocol}
	case f.Name == timeoutField:
		r.timeout = f.Value
	default:
		r.fields = append(r.fields, *f)
		r.numbers = append(r.numbers, number)
	}
}

func validName(name string) bool {
	name = strings.TrimPrefix(name, ":")
	if name == "" {
		return false
	}
	for i := range len(name) {
		if c := name[i]; c <= ' ' || c >= 'A' && c <= 'Z' || c >= 0x7f || strings.IndexByte(`"(),/:;<=>?@[\]{}`, c) >= 0 {
			return false
		}
	}
	return true
}

// add appends a fragment to the current block and reports whether the block is complete.
func (r *headerReader) add(part []byte, last bool) (complete bool, err error) {
	if last && len(r.block) == 0 { // common case: the block is a single frame
		return true, r.decode(part)
	}
	r.frames++
	if r.frames > maxContinuations || len(r.block)+len(part) > 2*r.maxSize {
		return false, http2.ConnectionError(http2.ErrCodeEnhanceYourCalm)
	}
	r.block = append(r.block, part...)
	if !last {
		return false, nil
	}
	err = r.decode(r.block)
	r.block = nil
	r.frames = 0
	return true, err
}

func (r *headerReader) decode(block []byte) error {
	r.known = nil
	r.fields = r.fields[:0]
	r.numbers = r.numbers[:0]
	r.timeout = ""
	r.size = 0
	r.err = nil
	block, err := r.table.resize(block)
	if err != nil {
		return http2.ConnectionError(http2.ErrCodeCompression)
	}
	var candidate *recentHeader // a recent header that matches the fields decoded so far
	matched := 0                // how many fields of candidate have matched
	if len(r.recent) > 0 && len(r.recent[0].numbers) > 0 {
		candidate = r.recent[0]
	}
	for len(block) > 0 {
		var number uint64
		if number, block, err = r.table.next(block); err != nil {
			return http2.ConnectionError(http2.ErrCodeCompression)
		}
		if candidate != nil && matched < len(candidate.numbers) && candidate.numbers[matched] == number {
			matched++
			continue
		}
		f := r.table.field(number)
		if candidate != nil && f.Name == timeoutField && r.timeout == "" && len(f.Value) <= maxTimeoutLen {
			r.timeout = f.Value
			continue
		}
		if candidate != nil {
			if other := r.beginsWith(candidate.numbers[:matched], number); other != nil {
				candidate = other
				matched++
				continue
			}
			r.reuse(candidate, matched)
			candidate = nil
		}
		r.emit(number, f)
	}
	if candidate != nil && matched == len(candidate.numbers) {
		r.known = candidate
	} else if candidate != nil {
		r.reuse(candidate, matched)
	}
	return r.err
}

// maxTimeoutLen is the length of the longest valid value of grpc-timeout.
const maxTimeoutLen = 9

// beginsWith returns a recent header whose field numbers start with the given sequence, followed by
// the given next number. It returns nil if there is none.
func (r *headerReader) beginsWith(first []uint64, next uint64) *recentHeader {
	for _, h := range r.recent {
		if n := len(first); n < len(h.numbers) && h.numbers[n] == next && slices.Equal(h.numbers[:n], first) {
			return h
		}
	}
	return nil
}

// reuse copies the first n fields of an earlier header into the decoded fields.
func (r *headerReader) reuse(h *recentHeader, n int) {
	r.fields = append(r.fields, h.Fields[:n]...)
	r.numbers = append(r.numbers, h.numbers[:n]...)
	for i := range r.fields {
		r.size += int(r.fields[i].Size())
	}
}

// request returns the last decoded block as a request header.
func (r *headerReader) request(size int) (*Header, error) {
	h := r.known
	if h == nil {
		var err error
		if h, err = r.find(size); err != nil {
			return nil, err
		}
		h.numbers = h.numbers[:0]
		if !slices.Contains(r.numbers, noNumber) {
			h.numbers = append(h.numbers, r.numbers...)
		}
	}
	if i := slices.Index(r.recent, h); i > 0 {
		copy(r.recent[1:], r.recent[:i])
		r.recent[0] = h
	}
	return h.Header, nil
}

// find returns a header with the decoded fields. It reuses the header of an earlier request if the
// fields are equal.
func (r *headerReader) find(size int) (*recentHeader, error) {
	for _, h := range r.recent {
		if slices.Equal(h.Fields, r.fields) {
			return h, nil
		}
	}
	// Only a connection's first maxRecent distinct headers use the shared table, so a client that
	// sends a different header with every request cannot fill it.
	share := len(r.recent) < maxRecent && r.size <= maxRecentBytes
	var header *Header
	if share {
		header = r.shared.find(r.fields)
	}
	if header == nil {
		header = &Header{Fields: slices.Clone(r.fields), Size: size, contentLength: -1, listSize: r.size}
		if err := header.check(); err != nil {
			return nil, err
		}
		if r.prepare != nil {
			header.Value = r.prepare(header)
		}
		if share {
			r.shared.add(header)
		}
	}
	h := &recentHeader{Header: header}
	if r.size <= maxRecentBytes {
		if len(r.recent) < maxRecent {
			r.recent = append(r.recent, nil)
		}
		copy(r.recent[1:], r.recent)
		r.recent[0] = h
	}
	return h, nil
}

// manyFields is a field count that typical requests stay below.
const manyFields = 64

// release drops the decoded fields, so that an idle connection does not keep them in memory.
func (r *headerReader) release() {
	clear(r.fields)
	if cap(r.fields) > manyFields {
		r.fields = nil
		r.numbers = nil
	}
	r.fields = r.fields[:0]
	r.known = nil
}

var errMalformed = http2.StreamError{Code: http2.ErrCodeProtocol}

// check returns an error if the request is malformed according to RFC 9113.
func (h *Header) check() error {
	var scheme string
	seen := map[string]bool{}
	regular := false
	for _, f := range h.Fields {
		if f.Name[0] != ':' {
			regular = true
			switch f.Name {
			case "connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade":
				return errMalformed
			case "te":
				if f.Value != "trailers" {
					return errMalformed
				}
			case "content-length":
				n, err := strconv.ParseUint(f.Value, 10, 63)
				if err != nil || h.contentLength >= 0 && h.contentLength != int64(n) {
					return errMalformed
				}
				h.contentLength = int64(n)
			}
			continue
		}
		if regular || seen[f.Name] {
			return errMalformed
		}
		seen[f.Name] = true
		switch f.Name {
		case ":method":
			h.Method = f.Value
		case ":scheme":
			scheme = f.Value
		case ":path":
			h.Path = f.Value
		case ":authority":
		default:
			return errMalformed
		}
	}
	if h.Method == "" || h.Path == "" || scheme == "" {
		return errMalformed
	}
	return nil
}

// trailers validates the last decoded block as request trailers.
func (r *headerReader) trailers() error {
	if r.known != nil {
		return errMalformed // a known header contains :path, which trailers must not
	}
	for _, f := range r.fields {
		if f.Name[0] == ':' {
			return errMalformed
		}
	}
	return nil
}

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
