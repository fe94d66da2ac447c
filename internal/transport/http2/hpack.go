package http2

import (
	"errors"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// encoder compresses response headers with HPACK. It adds only the frequent fields to the client's
// dynamic table. Their entries are therefore never evicted, and a typical header takes only a few
// bytes.
type encoder struct {
	frequent      []hpack.HeaderField
	entryNumbers  []uint64 // for each frequent field, its position in insertion order; 0 if not in the table
	entries       int      // number of entries in the client's table
	tableDisabled bool     // the client's table is smaller than the default, so it is not used
	resizePending bool     // the next header block must start by setting the table size to 0
}

// firstDynamicIndex is the HPACK index of the newest entry in the dynamic table.
const firstDynamicIndex = 62

// setTableSize handles SETTINGS_HEADER_TABLE_SIZE.
func (e *encoder) setTableSize(size uint32) {
	if size < 4096 && !e.tableDisabled {
		e.tableDisabled = true
		e.resizePending = true
	}
}

// append appends the encoding of a field to b.
func (e *encoder) append(b []byte, f *hpack.HeaderField) []byte {
	if e.resizePending {
		b = append(b, 0x20) // dynamic table size update: 0
		e.resizePending = false
	}
	if f.Name == ":status" && f.Value == "200" {
		return append(b, 0x88)
	}
	first := byte(0) // literal without indexing
	if !e.tableDisabled {
		for i := range e.frequent {
			if e.frequent[i].Name != f.Name || e.frequent[i].Value != f.Value {
				continue
			}
			if e.entryNumbers[i] > 0 {
				return appendInteger(b, 0x80, 7, firstDynamicIndex+uint64(e.entries)-e.entryNumbers[i])
			}
			e.entries++
			e.entryNumbers[i] = uint64(e.entries)
			first = 0x40
			break
		}
	}
	b = append(b, first)
	b = appendString(b, f.Name)
	return appendString(b, f.Value)
}

// appendInteger appends an HPACK integer. Its prefix occupies the given number of low bits of the
// first byte. The high bits of that byte come from the parameter named first.
func appendInteger(b []byte, first byte, bits int, n uint64) []byte {
	limit := uint64(1)<<bits - 1
	if n < limit {
		return append(b, first|byte(n))
	}
	b = append(b, first|byte(limit))
	for n -= limit; n >= 128; n >>= 7 {
		b = append(b, byte(n)|128)
	}
	return append(b, byte(n))
}

func appendString(b []byte, s string) []byte {
	return append(appendInteger(b, 0, 7, uint64(len(s))), s...)
}

// appendHeaders appends a HEADERS frame, followed by CONTINUATION frames if the block exceeds one
// frame.
func (e *encoder) appendHeaders(b []byte, stream uint32, fields []hpack.HeaderField, end bool) []byte {
	flags := http2.Flags(0)
	if end {
		flags = http2.FlagHeadersEndStream
	}
	head := len(b)
	b = appendFrameHeader(b, 0, http2.FrameHeaders, 0, stream)
	for i := range fields {
		b = e.append(b, &fields[i])
	}
	length := len(b) - head - frameHeaderLen
	if length <= maxFrame {
		setFrameHeader(b[head:], length, flags|http2.FlagHeadersEndHeaders)
		return b
	}
	rest := append([]byte(nil), b[head+frameHeaderLen+maxFrame:]...)
	b = b[:head+frameHeaderLen+maxFrame]
	setFrameHeader(b[head:], maxFrame, flags)
	for len(rest) > 0 {
		n := min(len(rest), maxFrame)
		flags := http2.Flags(0)
		if n == len(rest) {
			flags = http2.FlagContinuationEndHeaders
		}
		b = append(appendFrameHeader(b, n, http2.FrameContinuation, flags, stream), rest[:n]...)
		rest = rest[n:]
	}
	return b
}

// setFrameHeader overwrites the length and flags of the frame header at the start of b.
func setFrameHeader(b []byte, length int, flags http2.Flags) {
	b[0], b[1], b[2], b[4] = byte(length>>16), byte(length>>8), byte(length), byte(flags)
}

// fieldTable is the HPACK table for decoding a client's header blocks. An HPACK index shifts
// whenever a field is added, so the table also gives each field a number that never changes and is
// never reused.
type fieldTable struct {
	fields    []hpack.HeaderField // the dynamic table is fields[first:], oldest first
	first     int
	evicted   uint64 // number of fields evicted so far
	size      int    // total size of the dynamic fields, as HPACK counts it
	limit     int
	maxString int // maximum bytes in a name or value

	literal hpack.HeaderField // the most recent literal field
}

// maxTableSize is the largest dynamic table that a client may use. It is the default from the
// specification.
const maxTableSize = 4096

// noNumber is the number of a field that is not in the table.
const noNumber = 0

var (
	errBlock      = errors.New("http2: the header block cannot be decoded")
	errLateResize = errors.New("http2: header table size update in the middle of a header block")
)

// next decodes the first field in b. It returns the field's number and the rest of the block.
func (t *fieldTable) next(b []byte) (number uint64, rest []byte, err error) {
	switch {
	case b[0] >= 0x80:
		index, rest, err := readInteger(b, 7)
		if err != nil {
			return noNumber, nil, err
		}
		number, err = t.number(index)
		return number, rest, err
	case b[0] >= 0x40:
		if rest, err = t.readLiteral(b, 6); err != nil {
			return noNumber, nil, err
		}
		return t.add(t.literal), rest, nil
	case b[0] >= 0x20:
		return noNumber, nil, errLateResize
	}
	rest, err = t.readLiteral(b, 4)
	return noNumber, rest, err
}

// number converts an HPACK index to a field number.
func (t *fieldTable) number(index uint64) (uint64, error) {
	if index-1 < uint64(len(staticFields)) {
		return index, nil
	}
	back := index - uint64(len(staticFields)) // 1 is the newest field
	if back > uint64(len(t.fields)-t.first) {
		return noNumber, errBlock
	}
	return uint64(len(staticFields)) + t.evicted + uint64(len(t.fields)-t.first) - back + 1, nil
}

// field returns the field for a number that next returned. The result is valid until next is called
// again.
func (t *fieldTable) field(number uint64) *hpack.HeaderField {
	switch {
	case number == noNumber:
		return &t.literal
	case number <= uint64(len(staticFields)):
		return &staticFields[number-1]
	}
	return &t.fields[uint64(t.first)+number-uint64(len(staticFields))-1-t.evicted]
}

// readLiteral decodes a literal field into t.literal. The name is either a literal or an index.
func (t *fieldTable) readLiteral(b []byte, prefix int) (rest []byte, err error) {
	index, rest, err := readInteger(b, prefix)
	if err != nil {
		return nil, err
	}
	t.literal = hpack.HeaderField{}
	if index == 0 {
		t.literal.Name, rest, err = t.readString(rest)
	} else if index, err = t.number(index); err == nil {
		t.literal.Name = t.field(index).Name
	}
	if err != nil {
		return nil, err
	}
	t.literal.Value, rest, err = t.readString(rest)
	return rest, err
}

func (t *fieldTable) readString(b []byte) (s string, rest []byte, err error) {
	if len(b) == 0 {
		return "", nil, errBlock
	}
	n, rest, err := readInteger(b, 7)
	if err != nil || n > uint64(len(rest)) || n > uint64(t.maxString) {
		return "", nil, errBlock
	}
	if b[0] < 0x80 {
		return string(rest[:n]), rest[n:], nil
	}
	s, err = hpack.HuffmanDecodeToString(rest[:n])
	if len(s) > t.maxString {
		err = errBlock
	}
	return s, rest[n:], err
}

// readInteger decodes an HPACK integer that starts in the low prefix bits of the first byte.
func readInteger(b []byte, prefix int) (n uint64, rest []byte, err error) {
	limit := uint64(1)<<prefix - 1
	if n = uint64(b[0]) & limit; n < limit {
		return n, b[1:], nil
	}
	for i, c := range b[1:] {
		if i == 9 {
			break
		}
		n += uint64(c&0x7f) << (7 * i)
		if c < 0x80 {
			return n, b[i+2:], nil
		}
	}
	return 0, nil, errBlock
}

// add inserts a field and returns its number, or noNumber if the field is larger than the table.
func (t *fieldTable) add(f hpack.HeaderField) uint64 {
	t.shrink(t.limit - int(f.Size()))
	if int(f.Size()) > t.limit {
		return noNumber
	}
	if len(t.fields) == cap(t.fields) && t.first > len(t.fields)/4 { // reuse the slots of evicted fields
		n := copy(t.fields, t.fields[t.first:])
		clear(t.fields[n:])
		t.fields = t.fields[:n]
		t.first = 0
	}
	t.fields = append(t.fields, f)
	t.size += int(f.Size())
	return uint64(len(staticFields)) + t.evicted + uint64(len(t.fields)-t.first)
}

// shrink evicts the oldest fields until the table's size is at most size.
func (t *fieldTable) shrink(size int) {
	for t.size > size && t.first < len(t.fields) {
		t.size -= int(t.fields[t.first].Size())
		t.fields[t.first] = hpack.HeaderField{}
		t.first++
		t.evicted++
	}
}

// resize applies any table size updates at the start of a block, and returns the rest of the block.
func (t *fieldTable) resize(b []byte) (rest []byte, err error) {
	for len(b) > 0 && b[0]&0xe0 == 0x20 {
		size, rest, err := readInteger(b, 5)
		if err != nil || size > maxTableSize {
			return nil, errBlock
		}
		t.limit = int(size)
		t.shrink(t.limit)
		b = rest
	}
	return b, nil
}

// staticFields is the table of RFC 7541, appendix A.
var staticFields = [...]hpack.HeaderField{
	{Name: ":authority"},
	{Name: ":method", Value: "GET"},
	{Name: ":method", Value: "POST"},
	{Name: ":path", Value: "/"},
	{Name: ":path", Value: "/index.html"},
	{Name: ":scheme", Value: "http"},
	{Name: ":scheme", Value: "https"},
	{Name: ":status", Value: "200"},
	{Name: ":status", Value: "204"},
	{Name: ":status", Value: "206"},
	{Name: ":status", Value: "304"},
	{Name: ":status", Value: "400"},
	{Name: ":status", Value: "404"},
	{Name: ":status", Value: "500"},
	{Name: "accept-charset"},
	{Name: "accept-encoding", Value: "gzip, deflate"},
	{Name: "accept-language"},
	{Name: "accept-ranges"},
	{Name: "accept"},
	{Name: "access-control-allow-origin"},
	{Name: "age"},
	{Name: "allow"},
	{Name: "authorization"},
	{Name: "cache-control"},
	{Name: "content-disposition"},
	{Name: "content-encoding"},
	{Name: "content-language"},
	{Name: "content-length"},
	{Name: "content-location"},
	{Name: "content-range"},
	{Name: "content-type"},
	{Name: "cookie"},
	{Name: "date"},
	{Name: "etag"},
	{Name: "expect"},
	{Name: "expires"},
	{Name: "from"},
	{Name: "host"},
	{Name: "if-match"},
	{Name: "if-modified-since"},
	{Name: "if-none-match"},
	{Name: "if-range"},
	{Name: "if-unmodified-since"},
	{Name: "last-modified"},
	{Name: "link"},
	{Name: "location"},
	{Name: "max-forwards"},
	{Name: "proxy-authenticate"},
	{Name: "proxy-authorization"},
	{Name: "range"},
	{Name: "referer"},
	{Name: "refresh"},
	{Name: "retry-after"},
	{Name: "server"},
	{Name: "set-cookie"},
	{Name: "strict-transport-security"},
	{Name: "transfer-encoding"},
	{Name: "user-agent"},
	{Name: "vary"},
	{Name: "via"},
	{Name: "www-authenticate"},
}
