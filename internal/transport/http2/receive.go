package http2

import (
	"encoding/binary"
	"errors"

	"golang.org/x/net/http2"
)

// frame handles a frame that follows the preface.
func (c *reader) frame(f *frame) error {
	if open := c.headers.stream; open != 0 && (f.kind != http2.FrameContinuation || f.stream != open) {
		return http2.ConnectionError(http2.ErrCodeProtocol)
	}
	if f.kind == http2.FrameData {
		return c.data(f)
	}
	return c.handle(f)
}

// handle handles every frame type except DATA.
func (c *reader) handle(f *frame) error {
	switch f.kind {
	case http2.FrameHeaders:
		return c.header(f)
	case http2.FrameContinuation:
		if c.headers.stream == 0 {
			return http2.ConnectionError(http2.ErrCodeProtocol)
		}
		return c.headerBlock(f.payload, f.flags.Has(http2.FlagContinuationEndHeaders), len(f.payload))
	case http2.FrameWindowUpdate:
		return c.windowUpdate(f)
	case http2.FrameRSTStream:
		return c.rstStream(f)
	case http2.FramePing:
		return c.ping(f)
	case http2.FrameSettings:
		return c.settings(f)
	case http2.FramePriority:
		return c.priority(f)
	case http2.FramePushPromise:
		return http2.ConnectionError(http2.ErrCodeProtocol)
	case http2.FrameGoAway:
		if f.stream != 0 {
			return http2.ConnectionError(http2.ErrCodeProtocol)
		}
	}
	return c.chargeEmptyFrame()
}

// data handles a DATA frame.
func (c *reader) data(f *frame) error {
	if f.stream == 0 || f.stream > c.lastStream {
		return http2.ConnectionError(http2.ErrCodeProtocol)
	}
	part, err := f.unpadded()
	if err != nil {
		return err
	}
	last := f.flags.Has(http2.FlagDataEndStream)
	if len(part) == 0 && !last {
		if err := c.chargeEmptyFrame(); err != nil {
			return err
		}
	}
	s, err := c.receiveData(f, len(part), last)
	if s == nil || err != nil {
		return err
	}
	return c.deliver(s, part, last)
}

// deliver passes a part of the body to the exchange.
func (c *reader) deliver(s *Stream, part []byte, last bool) error {
	if s.contentLength >= 0 {
		s.contentLength -= int64(len(part))
		if s.contentLength < 0 || last && s.contentLength > 0 {
			return http2.StreamError{StreamID: s.id, Code: http2.ErrCodeProtocol}
		}
	}
	if s.exchange.Data(part, last) {
		c.ready.add(s.exchange)
	}
	return nil
}

// receiveData charges a DATA frame to the flow-control windows and returns its stream. It returns a
// nil stream if the stream ended while the frame was in flight.
func (c *reader) receiveData(f *frame, data int, last bool) (*Stream, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := int64(len(f.payload))
	c.recvWindow -= n
	if c.recvWindow < 0 {
		return nil, http2.ConnectionError(http2.ErrCodeFlowControl)
	}
	// Replenish the connection window whether or not the handler has read the data. A slow request
	// is then limited by its own stream window and cannot block other requests.
	c.consumed += n
	if c.consumed >= int64(c.server.o.ConnWindow)/4 {
		c.out.buf = appendWindowUpdate(c.out.buf, 0, uint32(c.consumed))
		c.recvWindow += c.consumed
		c.consumed = 0
	}
	s := c.streams[f.stream]
	if s == nil {
		known, received := c.closed.find(f.stream)
		switch {
		case received:
			return nil, http2.StreamError{StreamID: f.stream, Code: http2.ErrCodeStreamClosed}
		case known || data > 0:
			return nil, nil
		}
		return nil, c.chargeLateFrame()
	}
	if s.remoteClosed {
		return nil, http2.StreamError{StreamID: f.stream, Code: http2.ErrCodeStreamClosed}
	}
	s.recvWindow -= n
	if s.recvWindow < 0 {
		return nil, http2.StreamError{StreamID: f.stream, Code: http2.ErrCodeFlowControl}
	}
	s.remoteClosed = last
	if padding := len(f.payload) - data; padding > 0 {
		c.consume(s, padding)
	}
	return s, nil
}

// header handles a HEADERS frame.
func (c *reader) header(f *frame) error {
	if f.stream%2 != 1 {
		return http2.ConnectionError(http2.ErrCodeProtocol)
	}
	block, err := f.unpadded()
	if err != nil {
		return err
	}
	self := false
	if f.flags.Has(http2.FlagHeadersPriority) {
		if len(block) < 5 {
			return http2.ConnectionError(http2.ErrCodeFrameSize)
		}
		self = binary.BigEndian.Uint32(block)&maxWindow == f.stream
		block = block[5:]
	}
	c.headers.stream = f.stream
	c.headers.end = f.flags.Has(http2.FlagHeadersEndStream)
	c.headers.selfDependent = self
	return c.headerBlock(block, f.flags.Has(http2.FlagHeadersEndHeaders), len(f.payload))
}

// headerBlock handles a header block fragment. size is the payload length of its frame.
func (c *reader) headerBlock(part []byte, last bool, size int) error {
	h := c.headers
	h.frameBytes += size
	complete, err := h.add(part, last)
	if !complete {
		return err
	}
	stream, bytes := h.stream, h.frameBytes
	h.stream = 0
	h.frameBytes = 0
	if _, fatal := errors.AsType[http2.ConnectionError](err); fatal {
		return err
	}
	if stream > c.lastStream {
		err = c.startRequest(stream, bytes, err)
	} else {
		err = c.trailers(stream, err)
	}
	h.release()
	return err
}

// tooManyAbandoned reports whether a new request must wait because handlers of reset streams are
// still running. Those handlers count toward MaxStreams. The caller must hold c.mu.
func (c *Conn) tooManyAbandoned() bool {
	limit := int(c.server.o.MaxStreams)
	abandoned := int(c.abandoned.Load())
	return limit > 0 && abandoned > 0 && len(c.streams)+abandoned >= limit && !c.writeFailed
}

// startRequest opens a stream and begins its exchange.
func (c *reader) startRequest(id uint32, size int, err error) error {
	c.lastStream = id
	if n := len(c.headers.fields); n > manyFields {
		if err := c.charge(float64(n) / fieldsPerEmptyFrame); err != nil {
			return err
		}
	}
	if err == nil && c.headers.selfDependent { // a stream cannot depend on itself
		err = errMalformed
	}
	var h *Header
	if err == nil {
		h, err = c.headers.request(size)
	}
	if errors.Is(err, errTooLarge) {
		return http2.StreamError{StreamID: id, Code: http2.ErrCodeFrameSize}
	}
	if err != nil {
		return http2.StreamError{StreamID: id, Code: http2.ErrCodeProtocol}
	}
	c.mu.Lock()
	if c.tooManyAbandoned() {
		c.flushSoon() // pending responses must not wait for those handlers
	}
	for c.tooManyAbandoned() {
		c.out.drained.Wait()
	}
	if c.draining || c.writeFailed {
		c.mu.Unlock()
		return nil // the GOAWAY tells the client that the request was not accepted
	}
	if limit := c.server.o.MaxStreams; limit > 0 && len(c.streams) >= int(limit) || c.requestMemory.exceeded(c.server) {
		c.mu.Unlock()
		return http2.StreamError{StreamID: id, Code: http2.ErrCodeRefusedStream}
	}
	e := c.server.o.New(c.value)
	s := e.stream()
	s.conn = &c.Conn
	s.exchange = e
	s.id = id
	s.contentLength = h.contentLength
	s.recvWindow = int64(c.server.o.StreamWindow)
	s.sendWindow = c.out.initialStreamWindow
	s.remoteClosed = c.headers.end
	s.memory = requestOverhead + headerMemoryFactor*int64(h.listSize)
	c.requestMemory.add(c.server, s.memory)
	c.streams[id] = s
	c.accepted = id
	c.lastRequest = c.in.filledAt
	c.lateFrames += lateFramesPerRequest
	c.mu.Unlock()
	e.Begin(h, c.headers.timeout, c.in.filledAt)
	if c.headers.end {
		return c.deliver(s, nil, true)
	}
	return nil
}

// trailers handles a header block that follows the request body.
func (c *reader) trailers(id uint32, err error) error {
	c.mu.Lock()
	s := c.streams[id]
	if s == nil {
		defer c.mu.Unlock()
		switch known, received := c.closed.find(id); {
		case known && !received:
			return nil // the client did not know that the stream had ended
		case known:
			return http2.ConnectionError(http2.ErrCodeStreamClosed)
		}
		return http2.ConnectionError(http2.ErrCodeProtocol)
	}
	if s.remoteClosed {
		c.mu.Unlock()
		return http2.StreamError{StreamID: id, Code: http2.ErrCodeStreamClosed}
	}
	s.remoteClosed = true
	c.mu.Unlock()
	if err != nil || !c.headers.end || c.headers.trailers() != nil {
		return http2.StreamError{StreamID: id, Code: http2.ErrCodeProtocol}
	}
	return c.deliver(s, nil, true)
}

func (c *reader) priority(f *frame) error {
	switch {
	case f.stream == 0:
		return http2.ConnectionError(http2.ErrCodeProtocol)
	case len(f.payload) != 5:
		return http2.StreamError{StreamID: f.stream, Code: http2.ErrCodeFrameSize}
	case binary.BigEndian.Uint32(f.payload)&maxWindow == f.stream:
		return http2.StreamError{StreamID: f.stream, Code: http2.ErrCodeProtocol}
	}
	return c.chargeEmptyFrame()
}

// rstStream handles RST_STREAM.
func (c *reader) rstStream(f *frame) error {
	switch {
	case len(f.payload) != 4:
		return http2.ConnectionError(http2.ErrCodeFrameSize)
	case f.stream == 0 || f.stream > c.lastStream:
		return http2.ConnectionError(http2.ErrCodeProtocol)
	}
	c.mu.Lock()
	s := c.streams[f.stream]
	if s == nil {
		if known, received := c.closed.find(f.stream); known && !received {
			c.closed.add(f.stream, true)
		}
		c.mu.Unlock()
		return c.chargeLateFrame()
	}
	s.remoteClosed = true
	c.closeStream(s)
	c.mu.Unlock()
	s.exchange.Cancel()
	return c.chargeReset()
}

func (c *reader) windowUpdate(f *frame) error {
	if len(f.payload) != 4 {
		return http2.ConnectionError(http2.ErrCodeFrameSize)
	}
	more := int64(binary.BigEndian.Uint32(f.payload) & maxWindow)
	c.mu.Lock()
	defer c.mu.Unlock()
	if f.stream == 0 {
		if more == 0 {
			return http2.ConnectionError(http2.ErrCodeProtocol)
		}
		c.out.sendWindow += more
		if c.out.sendWindow > maxWindow {
			return http2.ConnectionError(http2.ErrCodeFlowControl)
		}
		return nil
	}
	if f.stream > c.lastStream {
		return http2.ConnectionError(http2.ErrCodeProtocol)
	}
	if more == 0 {
		return http2.StreamError{StreamID: f.stream, Code: http2.ErrCodeProtocol}
	}
	s := c.streams[f.stream]
	if s == nil {
		return nil
	}
	s.sendWindow += more
	if s.sendWindow > maxWindow {
		return http2.StreamError{StreamID: f.stream, Code: http2.ErrCodeFlowControl}
	}
	c.out.enqueue(s)
	return nil
}

// settings handles SETTINGS.
func (c *reader) settings(f *frame) error {
	ack := f.flags.Has(http2.FlagSettingsAck)
	switch {
	case f.stream != 0:
		return http2.ConnectionError(http2.ErrCodeProtocol)
	case ack && len(f.payload) > 0, len(f.payload)%6 != 0:
		return http2.ConnectionError(http2.ErrCodeFrameSize)
	case ack:
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for b := f.payload; len(b) > 0; b = b[6:] {
		if err := c.setting(parseSetting(b)); err != nil {
			return err
		}
	}
	c.out.buf = appendFrameHeader(c.out.buf, 0, http2.FrameSettings, http2.FlagSettingsAck, 0)
	return c.chargeEmptyFrame()
}

func (c *reader) setting(s http2.Setting) error {
	if err := s.Valid(); err != nil {
		return err
	}
	switch s.ID {
	case http2.SettingHeaderTableSize:
		c.out.encoder.setTableSize(s.Val)
	case http2.SettingMaxHeaderListSize:
		c.out.maxHeaderList = int64(s.Val)
	case http2.SettingInitialWindowSize:
		more := int64(s.Val) - c.out.initialStreamWindow
		c.out.initialStreamWindow += more
		for _, s := range c.streams {
			s.sendWindow += more
			if s.sendWindow > maxWindow {
				return http2.ConnectionError(http2.ErrCodeFlowControl)
			}
			c.out.enqueue(s)
		}
		return c.charge(float64(len(c.streams)) / streamsPerEmptyFrame)
	}
	return nil
}
