package http2

import (
	"encoding/binary"
	"net"
	"slices"
	"time"

	"golang.org/x/net/http2"
)

const (
	frameHeaderLen = 9       // length, type, flags, stream
	maxFrame       = 1 << 14 // maximum payload bytes in both directions; every peer must accept this size
	maxWindow      = 1<<31 - 1
)

// frame is a received frame. Its payload is valid until the next frame is read.
type frame struct {
	kind    http2.FrameType
	flags   http2.Flags
	stream  uint32
	payload []byte
}

// frameReader splits the input of a connection into frames.
type frameReader struct {
	conn       net.Conn
	buf        []byte
	start, end int // the unread part of buf
	maxRead    int // maximum bytes per read
	shortReads int // consecutive reads that returned little data
	filledAt   time.Time
}

// minReadSize is the read buffer size of a connection with little traffic. It is small so that idle
// connections use little memory.
const minReadSize = 1 << 10

// shortReadsToShrink is the number of consecutive short reads after which the buffer shrinks.
const shortReadsToShrink = 64

// next returns the next frame if it is completely buffered.
func (r *frameReader) next() (f frame, ok bool, err error) {
	b := r.buf[r.start:r.end]
	if len(b) < frameHeaderLen {
		return f, false, nil
	}
	length := int(b[0])<<16 | int(b[1])<<8 | int(b[2])
	if length > maxFrame {
		return f, false, http2.ConnectionError(http2.ErrCodeFrameSize)
	}
	if len(b) < frameHeaderLen+length {
		return f, false, nil
	}
	f = frame{
		kind: http2.FrameType(b[3]), flags: http2.Flags(b[4]),
		stream:  binary.BigEndian.Uint32(b[5:]) & maxWindow,
		payload: b[frameHeaderLen : frameHeaderLen+length : frameHeaderLen+length],
	}
	r.start += frameHeaderLen + length
	return f, true, nil
}

// peek returns the type of the next frame and whether that frame is completely buffered.
func (r *frameReader) peek() (kind http2.FrameType, complete bool) {
	start := r.start
	f, complete, _ := r.next() // the next call returns the same error
	r.start = start
	return f.kind, complete
}

// unread puts frames back in front of the unread input. The next fill shrinks the buffer again.
func (r *frameReader) unread(frames []byte) {
	r.buf = slices.Concat(frames, r.buf[r.start:r.end])
	r.start = 0
	r.end = len(r.buf)
}

// fill blocks until more input has been read into the buffer.
func (r *frameReader) fill() error {
	rest := r.buf[r.start:r.end]
	size := r.size(rest)
	if size != len(r.buf) {
		r.buf = make([]byte, size)
	}
	r.start = 0
	r.end = copy(r.buf, rest)
	n, err := r.conn.Read(r.buf[r.end:])
	r.filledAt = time.Now()
	r.end += n
	if n > 0 {
		return nil // the next read returns the error again
	}
	return err
}

// size returns the buffer size for the next read. rest is the unparsed input, which the buffer must
// retain.
func (r *frameReader) size(rest []byte) int {
	size := max(len(r.buf), minReadSize)
	if r.end > minReadSize/2 {
		r.shortReads = 0
	} else {
		r.shortReads++
	}
	if r.shortReads > shortReadsToShrink {
		size = minReadSize
		r.shortReads = 0
	}
	if r.buf != nil && r.end == len(r.buf) { // the buffer was full: there may be more input
		size = max(size, r.maxRead)
	}
	if len(rest) >= 3 { // make the whole frame fit; next has validated its length
		size = max(size, frameHeaderLen+int(rest[0])<<16+int(rest[1])<<8+int(rest[2]))
	}
	return max(min(size, max(r.maxRead, frameHeaderLen+maxFrame)), len(rest)+1)
}

// unpadded returns the payload of a DATA or HEADERS frame without its padding.
func (f *frame) unpadded() ([]byte, error) {
	b := f.payload
	if !f.flags.Has(http2.FlagDataPadded) {
		return b, nil
	}
	if len(b) == 0 {
		return nil, http2.ConnectionError(http2.ErrCodeFrameSize)
	}
	padding := int(b[0])
	if b = b[1:]; padding > len(b) {
		return nil, http2.ConnectionError(http2.ErrCodeProtocol)
	}
	return b[:len(b)-padding], nil
}

// appendFrameHeader appends the header of a frame.
func appendFrameHeader(b []byte, length int, kind http2.FrameType, flags http2.Flags, stream uint32) []byte {
	b = append(b, byte(length>>16), byte(length>>8), byte(length), byte(kind), byte(flags))
	return binary.BigEndian.AppendUint32(b, stream)
}

func appendReset(b []byte, stream uint32, code http2.ErrCode) []byte {
	b = appendFrameHeader(b, 4, http2.FrameRSTStream, 0, stream)
	return binary.BigEndian.AppendUint32(b, uint32(code))
}

func appendWindowUpdate(b []byte, stream, more uint32) []byte {
	b = appendFrameHeader(b, 4, http2.FrameWindowUpdate, 0, stream)
	return binary.BigEndian.AppendUint32(b, more)
}

func appendPing(b []byte, flags http2.Flags, data [8]byte) []byte {
	return append(appendFrameHeader(b, len(data), http2.FramePing, flags, 0), data[:]...)
}

func appendGoAway(b []byte, last uint32, code http2.ErrCode, text string) []byte {
	b = appendFrameHeader(b, 8+len(text), http2.FrameGoAway, 0, 0)
	b = binary.BigEndian.AppendUint32(b, last)
	b = binary.BigEndian.AppendUint32(b, uint32(code))
	return append(b, text...)
}

// parseSetting decodes the setting in the first six bytes of b.
func parseSetting(b []byte) http2.Setting {
	return http2.Setting{ID: http2.SettingID(binary.BigEndian.Uint16(b)), Val: binary.BigEndian.Uint32(b[2:])}
}

func appendSettings(b []byte, settings []http2.Setting) []byte {
	b = appendFrameHeader(b, 6*len(settings), http2.FrameSettings, 0, 0)
	for _, s := range settings {
		b = binary.BigEndian.AppendUint16(b, uint16(s.ID))
		b = binary.BigEndian.AppendUint32(b, s.Val)
	}
	return b
}
