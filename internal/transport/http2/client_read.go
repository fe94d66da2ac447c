package http2

import (
	"encoding/binary"
	"errors"
	"fmt"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

const (
	// maxResponseHeader limits the size of a response header, both compressed and uncompressed. It
	// matches grpc-go's limit, which is large because an error message may quote the request.
	maxResponseHeader = 16 << 20
	// maxReplies is the number of PING and SETTINGS frames that a server may send without reading
	// any of the acknowledgments.
	maxReplies = 10000
)

const (
	errProtocol    = http2.ConnectionError(http2.ErrCodeProtocol)
	errFrameSize   = http2.ConnectionError(http2.ErrCodeFrameSize)
	errFlowControl = http2.ConnectionError(http2.ErrCodeFlowControl)
	errCompression = http2.ConnectionError(http2.ErrCodeCompression)
	errFlood       = http2.ConnectionError(http2.ErrCodeEnhanceYourCalm)
)

var errNoSettings = errors.New("the server did not send an HTTP/2 connection preface")

// responseReader reads the frames that a server sends. Only the read goroutine may access its
// fields.
type responseReader struct {
	client      *Client
	in          frameReader
	gotSettings bool
	decoder     *hpack.Decoder

	// The header block that is being decoded.
	stream                        uint32 // 0 if no block is in progress
	last                          bool
	fields                        []hpack.HeaderField
	compressedBytes, decodedBytes int
}

func newResponseReader(c *Client) *responseReader {
	r := &responseReader{client: c, in: frameReader{conn: c.net, maxRead: c.o.ReadBuffer}}
	r.decoder = hpack.NewDecoder(maxTableSize, func(f hpack.HeaderField) {
		r.decodedBytes += int(f.Size())
		if r.decodedBytes <= maxResponseHeader {
			r.fields = append(r.fields, f)
		}
	})
	r.decoder.SetMaxStringLength(maxResponseHeader)
	return r
}

// read handles frames until the connection fails, and returns the cause.
func (r *responseReader) read() error {
	for {
		f, ok, err := r.in.next()
		switch {
		case !r.gotSettings && (err != nil || ok && f.kind != http2.FrameSettings):
			return errNoSettings
		case ok:
			err = r.frame(&f)
		case err == nil:
			r.client.o.BeforeRead()
			if err := r.in.fill(); err != nil {
				return fmt.Errorf("error reading from server: %w", err)
			}
			r.client.received.Store(true)
		}
		if err != nil {
			return err
		}
	}
}

func (r *responseReader) frame(f *frame) error {
	if continues := f.kind == http2.FrameContinuation; continues != (r.stream != 0) || continues && f.stream != r.stream {
		return errProtocol
	}
	switch f.kind {
	case http2.FrameHeaders, http2.FrameContinuation:
		return r.headers(f)
	case http2.FrameData:
		return r.data(f)
	case http2.FrameRSTStream:
		return r.reset(f)
	case http2.FrameWindowUpdate:
		return r.windowUpdate(f)
	case http2.FrameSettings:
		return r.settings(f)
	case http2.FramePing:
		return r.ping(f)
	case http2.FrameGoAway:
		return r.goAway(f)
	case http2.FramePushPromise:
		return errProtocol
	}
	return nil
}

// findLocked returns the stream with the given ID, or nil if that stream has ended. It returns an
// error for a stream that was never opened.
func (c *Client) findLocked(id uint32) (*ClientStream, error) {
	if id%2 == 0 || id >= c.nextID {
		return nil, errProtocol
	}
	return c.streams[id], nil
}

// deliver ends the stream if its receiver returned an error or has received the last frame.
func (s *ClientStream) deliver(err error, last bool) {
	if err != nil {
		s.Cancel(err)
	} else if last {
		s.end(http2.ErrCodeNo, nil)
	}
}

// headers decodes a header block fragment. It also decodes the fragments of streams that have
// ended, because the HPACK table must stay synchronized with the server's.
func (r *responseReader) headers(f *frame) (err error) {
	part := f.payload
	if f.kind == http2.FrameHeaders {
		if part, err = f.unpadded(); err != nil {
			return err
		}
		if f.flags.Has(http2.FlagHeadersPriority) {
			if len(part) < 5 {
				return errFrameSize
			}
			part = part[5:]
		}
		if cap(r.fields) > manyFields {
			r.fields = nil
		}
		r.stream = f.stream
		r.last = f.flags.Has(http2.FlagHeadersEndStream)
		r.fields = r.fields[:0]
		r.compressedBytes = 0
		r.decodedBytes = 0
	}
	if _, err := r.decoder.Write(part); err != nil {
		return errCompression
	}
	r.compressedBytes += frameHeaderLen + len(part)
	if max(r.compressedBytes, r.decodedBytes) > maxResponseHeader {
		return errFlood
	}
	if !f.flags.Has(http2.FlagHeadersEndHeaders) && r.stream != 0 {
		return nil
	}
	r.stream = 0
	if r.decoder.Close() != nil {
		return errCompression
	}
	c := r.client
	c.mu.Lock()
	s, err := c.findLocked(f.stream)
	if s != nil {
		s.responded = true
	}
	c.mu.Unlock()
	if s != nil {
		s.deliver(s.to.Header(r.fields, r.last), r.last)
	}
	return err
}

// data handles a DATA frame. It returns the bytes to the connection window immediately, so that an
// unread stream cannot block other streams.
func (r *responseReader) data(f *frame) error {
	part, err := f.unpadded()
	if err != nil {
		return err
	}
	c := r.client
	c.mu.Lock()
	c.consumed += int64(len(f.payload))
	if c.consumed >= int64(c.o.ConnWindow/4) {
		c.out.buf = appendWindowUpdate(c.out.buf, 0, uint32(c.consumed))
		c.consumed = 0
		c.out.wake()
	}
	s, err := c.findLocked(f.stream)
	if s == nil {
		c.mu.Unlock()
		return err
	}
	s.recvWindow -= int64(len(f.payload))
	exceeded := s.recvWindow < 0
	s.consumeLocked(len(f.payload) - len(part))
	c.mu.Unlock()
	if exceeded {
		s.end(http2.ErrCodeFlowControl, &Abort{Cause: ResetError(http2.ErrCodeFlowControl)})
		return nil
	}
	s.deliver(s.to.Data(part), f.flags.Has(http2.FlagDataEndStream))
	return nil
}

func (r *responseReader) reset(f *frame) error {
	if len(f.payload) != 4 {
		return errFrameSize
	}
	code := http2.ErrCode(binary.BigEndian.Uint32(f.payload))
	c := r.client
	c.mu.Lock()
	s, err := c.findLocked(f.stream)
	if s == nil {
		c.mu.Unlock()
		return err
	}
	c.removeLocked(s)
	c.mu.Unlock()
	s.abort(Abort{Unprocessed: code == http2.ErrCodeRefusedStream, Cause: ResetError(code)})
	return nil
}

func (r *responseReader) windowUpdate(f *frame) error {
	if len(f.payload) != 4 {
		return errFrameSize
	}
	more := int64(binary.BigEndian.Uint32(f.payload) & maxWindow)
	if more == 0 {
		return errProtocol
	}
	c := r.client
	c.mu.Lock()
	defer c.mu.Unlock()
	window := &c.out.window
	if f.stream == 0 {
		*window += more
	} else if s, err := c.findLocked(f.stream); s == nil {
		return err
	} else {
		window = &s.sendWindow
		*window += more
		c.out.list(s)
	}
	if *window > maxWindow {
		return errFlowControl
	}
	if len(c.out.waiting) > 0 {
		c.out.wake()
	}
	return nil
}

func (r *responseReader) settings(f *frame) error {
	switch ack := f.flags.Has(http2.FlagSettingsAck); {
	case f.stream != 0:
		return errProtocol
	case len(f.payload)%6 != 0, ack && len(f.payload) > 0:
		return errFrameSize
	case ack:
		return nil
	}
	c := r.client
	c.mu.Lock()
	defer c.mu.Unlock()
	for b := f.payload; len(b) > 0; b = b[6:] {
		if err := c.setLocked(parseSetting(b)); err != nil {
			return err
		}
	}
	if !r.gotSettings {
		r.gotSettings = true
		close(c.ready)
	}
	c.out.buf = appendFrameHeader(c.out.buf, 0, http2.FrameSettings, http2.FlagSettingsAck, 0)
	c.out.wake()
	return c.out.countReply()
}

// setLocked applies one setting. It ignores the maximum frame size, because the client never sends
// frames above the protocol's default limit.
func (c *Client) setLocked(setting http2.Setting) error {
	if err := setting.Valid(); err != nil {
		return err
	}
	switch value := int64(setting.Val); setting.ID {
	case http2.SettingHeaderTableSize:
		c.out.encoder.SetMaxDynamicTableSize(setting.Val)
	case http2.SettingMaxConcurrentStreams:
		c.limits.streams = value
	case http2.SettingMaxHeaderListSize:
		c.limits.headerList = value
	case http2.SettingInitialWindowSize:
		for _, s := range c.streams {
			s.sendWindow += value - c.limits.streamWindow
			if s.sendWindow > maxWindow {
				return errFlowControl
			}
			c.out.list(s)
		}
		c.limits.streamWindow = value
	}
	return nil
}

func (b *requestBuffer) countReply() error {
	b.replies++
	if b.replies > maxReplies {
		return errFlood
	}
	return nil
}

func (r *responseReader) ping(f *frame) error {
	switch {
	case f.stream != 0:
		return errProtocol
	case len(f.payload) != 8:
		return errFrameSize
	case f.flags.Has(http2.FlagPingAck):
		return nil
	}
	c := r.client
	c.mu.Lock()
	defer c.mu.Unlock()
	c.out.buf = appendPing(c.out.buf, http2.FlagPingAck, [8]byte(f.payload))
	// grpc-go's server sends a windowPing after nearly every request. The acknowledgment matters
	// only for the data that follows it, so it waits for the next write instead of causing one.
	if string(f.payload) != windowPing {
		c.out.wake()
	}
	return c.out.countReply()
}

func (r *responseReader) goAway(f *frame) error {
	switch {
	case f.stream != 0:
		return errProtocol
	case len(f.payload) < 8:
		return errFrameSize
	}
	last := binary.BigEndian.Uint32(f.payload) & maxWindow
	code := http2.ErrCode(binary.BigEndian.Uint32(f.payload[4:]))
	text := string(f.payload[8:])
	why := fmt.Errorf("the server sent GOAWAY: %v %.200q", code, text)
	if code == http2.ErrCodeEnhanceYourCalm && text == "too_many_pings" {
		why = ErrTooManyPings
	}
	c := r.client
	c.mu.Lock()
	if code != http2.ErrCodeNo {
		c.goAwayErr = why
	}
	c.drainLocked()
	c.mu.Unlock()
	c.abortAbove(last, Abort{Unprocessed: true, Cause: why})
	return nil
}
