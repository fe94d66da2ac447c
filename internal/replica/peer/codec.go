package peer

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/storage/entries"
)

// errTooLarge means that a message or response exceeds its size limit.
var errTooLarge = errors.New("too large")

// streamKind identifies one of the two streams to a member.
type streamKind int

const (
	generalStream streamKind = iota // any message
	appendStream                    // only MsgApp, in a more compact encoding
)

// String returns the stream's name in paths and logs.
func (k streamKind) String() string {
	if k == appendStream {
		return "msgapp"
	}
	return "message"
}

// encoder encodes the messages of one stream.
type encoder interface {
	message(b []byte, m *raftpb.Message) ([]byte, error)
	heartbeat(b []byte) []byte // appends a connection keepalive, which is not a Raft heartbeat
}

// decoder decodes the messages of one stream. It returns a nil message for a keepalive.
type decoder interface {
	next() (*raftpb.Message, error)
}

func (k streamKind) encoder() encoder {
	if k == appendStream {
		return &appendsEncoder{}
	}
	return frameEncoder{}
}

// decoder returns a decoder for the stream that member from sends to member to.
func (k streamKind) decoder(r *streamSource, from, to member.ID) decoder {
	if k == appendStream {
		return &appendsDecoder{streamSource: r, from: uint64(from), to: uint64(to)}
	}
	return frameDecoder{r}
}

// frameEncoder is the encoder for the general stream. Each frame is a length followed by a message.
type frameEncoder struct{}

func (frameEncoder) message(b []byte, m *raftpb.Message) ([]byte, error) {
	at := len(b)
	b, err := appendMessage(append(b, 0, 0, 0, 0, 0, 0, 0, 0), m)
	binary.BigEndian.PutUint64(b[at:], uint64(len(b)-at-8))
	return b, err
}

func (frameEncoder) heartbeat(b []byte) []byte {
	return append(b, 0, 0, 0, 0, 0, 0, 0, 2, messageType<<3, byte(raftpb.MsgHeartbeat))
}

type frameDecoder struct{ *streamSource }

func (d frameDecoder) next() (*raftpb.Message, error) {
	m, err := d.frame()
	if err == nil && m.GetType() == raftpb.MsgHeartbeat && m.GetFrom() == 0 && m.GetTo() == 0 {
		return nil, nil
	}
	return m, err
}

// Frame tags of the append stream.
const (
	tagHeartbeat = 0
	tagEntries   = 1 // entries that directly follow the previous ones, in the same term
	tagMessage   = 2
)

// streamPosition is the position of the last message on an append stream. Both ends track it.
type streamPosition struct{ term, index uint64 }

func (p *streamPosition) update(m *raftpb.Message) {
	p.term = m.GetTerm()
	p.index = m.GetIndex()
	if n := len(m.Entries); n > 0 {
		p.index = m.Entries[n-1].GetIndex()
	}
}

// appendsEncoder encodes etcd's "msgappv2".
type appendsEncoder struct{ at streamPosition }

func (*appendsEncoder) heartbeat(b []byte) []byte { return append(b, tagHeartbeat) }

func (e *appendsEncoder) message(b []byte, m *raftpb.Message) ([]byte, error) {
	if m.GetIndex() != e.at.index || m.GetLogTerm() != e.at.term || m.GetTerm() != e.at.term {
		e.at.update(m)
		return frameEncoder{}.message(append(b, tagMessage), m)
	}
	b = binary.BigEndian.AppendUint64(append(b, tagEntries), uint64(len(m.Entries)))
	for _, entry := range m.Entries {
		b = entries.Append(binary.BigEndian.AppendUint64(b, uint64(entries.Size(entry))), entry)
	}
	e.at.index += uint64(len(m.Entries))
	return binary.BigEndian.AppendUint64(b, m.GetCommit()), nil
}

type appendsDecoder struct {
	*streamSource
	from, to uint64
	at       streamPosition
}

func (d *appendsDecoder) next() (*raftpb.Message, error) {
	if _, err := io.ReadFull(d.r, d.word[:1]); err != nil {
		return nil, err
	}
	d.read++
	switch tag := d.word[0]; tag {
	case tagHeartbeat:
		return nil, nil
	case tagEntries:
		return d.entries()
	case tagMessage:
		m, err := d.frame()
		if err == nil {
			d.at.update(m)
		}
		return m, err
	default:
		return nil, fmt.Errorf("%w: tag %d", errMalformed, tag)
	}
}

func (d *appendsDecoder) entries() (*raftpb.Message, error) {
	count, err := d.number()
	if err != nil {
		return nil, err
	}
	box := &messageBox{
		kind: raftpb.MsgApp, from: d.from, to: d.to,
		term: d.at.term, logTerm: d.at.term, index: d.at.index,
	}
	m := &box.message
	m.Type = &box.kind
	m.From = &box.from
	m.To = &box.to
	m.Term = &box.term
	m.LogTerm = &box.logTerm
	m.Index = &box.index
	m.Commit = &box.commit
	var slots []entries.Slot
	if count > 0 {
		m.Entries = make([]*raftpb.Entry, 0, min(count, 64))
	}
	for left := count; left > 0; left-- {
		if len(slots) == 0 {
			slots = make([]entries.Slot, min(left, 64)) // count is untrusted, so allocate only as data arrives
		}
		b, err := d.bytes()
		if err != nil {
			return nil, err
		}
		e, err := slots[0].Parse(b)
		if err != nil {
			return nil, err
		}
		m.Entries = append(m.Entries, e)
		slots = slots[1:]
	}
	box.commit, err = d.number()
	if err != nil {
		return nil, err
	}
	d.at.index += count
	return m, nil
}

// streamSource reads the numbers and length-prefixed parts of a stream.
type streamSource struct {
	r     io.Reader
	limit uint64 // maximum size of one part
	read  int    // bytes read since the caller last reset this field
	slab  []byte // memory that small parts share
	word  [8]byte
}

const (
	readBuffer     = 64 << 10
	slabBytes      = 16 << 10
	smallPartBytes = 2 << 10 // smaller parts share a slab
	firstPartBytes = 1 << 20 // allocated for a large part before its data arrives
)

func newStreamSource(r io.Reader, limit int) *streamSource {
	return &streamSource{r: bufio.NewReaderSize(r, readBuffer), limit: uint64(limit)}
}

func (s *streamSource) number() (uint64, error) {
	if _, err := io.ReadFull(s.r, s.word[:]); err != nil {
		return 0, err
	}
	s.read += len(s.word)
	return binary.BigEndian.Uint64(s.word[:]), nil
}

// frame reads a length and a message.
func (s *streamSource) frame() (*raftpb.Message, error) {
	b, err := s.bytes()
	if err != nil {
		return nil, err
	}
	return parseMessage(b)
}

// bytes reads a length-prefixed part, which the caller then owns. It does not trust the length, and
// allocates memory only as the data arrives.
func (s *streamSource) bytes() ([]byte, error) {
	size, err := s.number()
	if err != nil {
		return nil, err
	}
	if size > s.limit {
		return nil, fmt.Errorf("%w: %d bytes, but the limit is %d", errTooLarge, size, s.limit)
	}
	s.read += int(size)
	if size > smallPartBytes {
		return s.large(int(size))
	}
	if int(size) > len(s.slab) {
		s.slab = make([]byte, slabBytes)
	}
	b := s.slab[:size:size]
	s.slab = s.slab[size:]
	return b, s.fill(b)
}

func (s *streamSource) large(size int) ([]byte, error) {
	b := make([]byte, min(size, firstPartBytes))
	if err := s.fill(b); err != nil {
		return nil, err
	}
	for len(b) < size {
		more := make([]byte, min(size, 2*len(b)))
		if err := s.fill(more[copy(more, b):]); err != nil {
			return nil, err
		}
		b = more
	}
	return b, nil
}

func (s *streamSource) fill(b []byte) error {
	_, err := io.ReadFull(s.r, b)
	if errors.Is(err, io.EOF) && len(b) > 0 {
		return io.ErrUnexpectedEOF
	}
	return err
}
