package peer

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"

	"github.com/klauspost/compress/zstd"
)

const (
	// headerAccepts, in the response to a probe, names the encoding that a snapshot may have.
	headerAccepts  = "Accept-Encoding"
	headerEncoding = "Content-Encoding"
	// snapshotEncoding names the format below. A change to the format needs a new name.
	snapshotEncoding = "kvd-zstd"
)

// A compressed snapshot is a sequence of blocks. A block's header has its kind, the length of its
// payload, and the CRC-32C of all decoded data up to the end of the block. The kind is never zero,
// so a receiver that ignores the encoding misreads the first header as a huge message length and
// rejects the snapshot.
const (
	blockRaw  = 1
	blockZstd = 2 // the payload is a zstd frame, followed by padding up to minZstdBytes
	blockEnd  = 3

	blockHeaderBytes = 1 + 4 + 4
	// maxBlockBytes limits a payload and its decoded size, and thus the decoder's window.
	maxBlockBytes = 1 << 20
	// minZstdBytes limits the compression ratio. The sender sees progress only when the socket
	// buffers drain, so the data in them, once decompressed, must be no more than the receiver's
	// disk can write within imageTimeout.
	minZstdBytes = maxBlockBytes / 16
)

// maxSkippedBlocks is the most blocks in a row that are sent without an attempt to compress them.
const maxSkippedBlocks = 31

// acceptsCompression asks the member whether it accepts a compressed snapshot. The result must not
// be cached, because the member may be restarted with etcd or another version of kvd.
func (p *peer) acceptsCompression() bool {
	remote, err := p.sendProbe(p.ctx, p.links.snapshots, p.urls.pick())
	return err == nil && remote.accepts == snapshotEncoding
}

// compressor writes blocks, on the caller's goroutine. It holds no data back between writes, so the
// receiver's read timeout does not depend on how well the data compresses.
type compressor struct {
	to      io.Writer
	encoder *zstd.Encoder
	block   []byte // starts with room for the header
	crc     uint32
	skip    int // blocks to send raw before the next attempt
	backoff int // the value of skip after the next poor result
}

func newCompressor(to io.Writer) (*compressor, error) {
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1),
		zstd.WithWindowSize(maxBlockBytes), zstd.WithEncoderCRC(false))
	return &compressor{to: to, encoder: encoder, block: make([]byte, blockHeaderBytes)}, err
}

// Write implements io.Writer.
func (c *compressor) Write(p []byte) (n int, err error) {
	for data := range slices.Chunk(p, maxBlockBytes) {
		c.crc = crc32.Update(c.crc, crc32.MakeTable(crc32.Castagnoli), data)
		kind := byte(blockZstd)
		if !c.compress(data) {
			kind = blockRaw
			c.block = append(c.block[:blockHeaderBytes], data...)
		}
		if err := c.send(kind); err != nil {
			return n, err
		}
		n += len(data)
	}
	return n, nil
}

// compress makes a zstd frame the block's payload, or returns false if data is better sent raw. It
// tries less and less often while data does not shrink to half, since zstd would then slow down a
// fast network for little gain.
func (c *compressor) compress(data []byte) bool {
	if len(data) <= minZstdBytes {
		return false
	}
	if c.skip > 0 {
		c.skip--
		return false
	}
	c.block = c.encoder.EncodeAll(data, c.block[:blockHeaderBytes])
	size := len(c.block) - blockHeaderBytes
	if size > len(data)/2 {
		c.skip = c.backoff
		c.backoff = min(2*c.backoff+1, maxSkippedBlocks)
	} else {
		c.backoff = 0
	}
	return size < len(data)
}

// send completes the block and writes it.
func (c *compressor) send(kind byte) error {
	size := len(c.block) - blockHeaderBytes
	c.block[0] = kind
	binary.BigEndian.PutUint32(c.block[1:], uint32(size))
	binary.BigEndian.PutUint32(c.block[5:], c.crc)
	c.block = append(c.block, make([]byte, paddedSize(kind, size)-size)...)
	_, err := c.to.Write(c.block)
	return err
}

// finish writes the last block, without which the receiver rejects the data.
func (c *compressor) finish() error {
	c.block = c.block[:blockHeaderBytes]
	return c.send(blockEnd)
}

// paddedSize returns how many bytes follow the header of a block whose payload has the given size.
func paddedSize(kind byte, size int) int {
	if kind == blockZstd {
		return max(size, minZstdBytes)
	}
	return size
}

// decompressor reads what a compressor wrote. It returns only data whose CRC it has checked, and
// io.EOF only after the last block. It starts no goroutine, and need not be closed.
type decompressor struct {
	from             io.Reader
	decoder          *zstd.Decoder
	payload, decoded []byte // buffers of maxBlockBytes
	unread           []byte // part of one of the buffers
	crc              uint32
	err              error
}

func newDecompressor(from io.Reader) *decompressor {
	d := &decompressor{from: from, payload: make([]byte, maxBlockBytes), decoded: make([]byte, maxBlockBytes)}
	d.decoder, d.err = zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(maxBlockBytes))
	return d
}

// Read implements io.Reader.
func (d *decompressor) Read(p []byte) (int, error) {
	for len(d.unread) == 0 {
		if d.err != nil {
			return 0, d.err
		}
		d.unread, d.err = d.next()
	}
	n := copy(p, d.unread)
	d.unread = d.unread[n:]
	return n, nil
}

// next returns the data of the next block.
func (d *decompressor) next() (data []byte, err error) {
	var header [blockHeaderBytes]byte
	if err := d.fill(header[:]); err != nil {
		return nil, err
	}
	kind := header[0]
	size := binary.BigEndian.Uint32(header[1:])
	if kind < blockRaw || kind > blockEnd || size > maxBlockBytes || kind == blockEnd && size > 0 {
		return nil, fmt.Errorf("invalid block of kind %d with %d bytes", kind, size)
	}
	if err := d.fill(d.payload[:paddedSize(kind, int(size))]); err != nil {
		return nil, err
	}
	data = d.payload[:size]
	if kind == blockZstd {
		data, err = d.decoder.DecodeAll(data, d.decoded[:0])
		if err != nil {
			return nil, fmt.Errorf("decompress a block: %w", err)
		}
	}
	d.crc = crc32.Update(d.crc, crc32.MakeTable(crc32.Castagnoli), data)
	if d.crc != binary.BigEndian.Uint32(header[5:]) {
		return nil, errors.New("a block has the wrong CRC")
	}
	if kind != blockEnd {
		return data, nil
	}
	// Reading the end of the body also clears its deadline.
	if _, err := io.ReadFull(d.from, header[:1]); err != nil {
		return nil, err
	}
	return nil, errors.New("data follows the last block")
}

// fill reads len(p) bytes, which must exist.
func (d *decompressor) fill(p []byte) error {
	_, err := io.ReadFull(d.from, p)
	if errors.Is(err, io.EOF) {
		return io.ErrUnexpectedEOF
	}
	return err
}
