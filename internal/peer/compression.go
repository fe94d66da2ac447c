package peer

import (
	"bufio"
	"bytes"
	"io"
	"net/http"

	"github.com/klauspost/compress/zstd"
)

const (
	// headerAccepts, in the response to a probe, names the encoding that a snapshot may have.
	headerAccepts  = "Accept-Encoding"
	headerEncoding = "Content-Encoding"
	encodingZstd   = "zstd"

	windowBytes    = 1 << 20 // the window of the sender
	maxWindowBytes = 8 << 20 // the largest window that the receiver accepts, as in RFC 9659

	// maxRatio limits how many bytes of an image one transmitted byte stands for. The sender sees
	// progress only when the socket buffers drain. Without a limit, they could hold more data than a
	// healthy disk writes in imageTimeout or saveTimeout.
	maxRatio = 16
	// emptyBlock is a zstd block without content, which may appear anywhere between other blocks.
	emptyBlock = "\x00\x00\x00"
)

// acceptsZstd asks the member whether it accepts a compressed snapshot. The result must not be
// cached, because another program may take the member's place.
func (p *peer) acceptsZstd() bool {
	its, err := p.sendProbe(p.links.images, p.urls.pick())
	return err == nil && its.accepts == encodingZstd
}

// compressor writes one zstd frame, on the caller's goroutine. It holds no data back between
// writes, so that the receiver's read timeout does not depend on how well the data compresses.
type compressor struct {
	to      io.Writer
	encoder *zstd.Encoder // writes to blocks
	blocks  bytes.Buffer
}

func newCompressor(to io.Writer) *compressor {
	c := &compressor{to: to}
	var err error
	c.encoder, err = zstd.NewWriter(&c.blocks, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1),
		zstd.WithWindowSize(windowBytes), zstd.WithEncoderCRC(true))
	if err != nil {
		panic("peer: invalid zstd options: " + err.Error())
	}
	return c
}

// Write implements io.Writer.
func (c *compressor) Write(piece []byte) (int, error) {
	if _, err := c.encoder.Write(piece); err != nil {
		return 0, err
	}
	if err := c.encoder.Flush(); err != nil {
		return 0, err
	}
	for c.blocks.Len() < len(piece)/maxRatio {
		c.blocks.WriteString(emptyBlock)
	}
	if _, err := c.blocks.WriteTo(c.to); err != nil {
		return 0, err
	}
	return len(piece), nil
}

// finish ends the frame with its checksum. Without that, the receiver rejects the data.
func (c *compressor) finish() error {
	if err := c.encoder.Close(); err != nil {
		return err
	}
	_, err := c.blocks.WriteTo(c.to)
	return err
}

// decodedBody is the body of a snapshot request without its content encoding.
type decodedBody struct {
	from io.Reader
	read int64 // bytes after decompression
}

// decodeBody returns the content of a body that has the given header. It starts no goroutine, so
// the result need not be closed.
func decodeBody(h http.Header, body io.Reader) *decodedBody {
	if h.Get(headerEncoding) != encodingZstd {
		return &decodedBody{from: body}
	}
	decoder, err := zstd.NewReader(bufio.NewReader(body), zstd.WithDecoderConcurrency(1),
		zstd.WithDecoderMaxWindow(maxWindowBytes), zstd.WithDecoderLowmem(false))
	if err != nil {
		panic("peer: invalid zstd options: " + err.Error())
	}
	return &decodedBody{from: decoder}
}

// Read implements io.Reader.
func (b *decodedBody) Read(p []byte) (int, error) {
	n, err := b.from.Read(p)
	b.read += int64(n)
	return n, err
}
