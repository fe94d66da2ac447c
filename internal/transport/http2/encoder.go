package http2

import (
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
