package rpc

import (
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/http/httpguts"
	protocol "golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"kvd/internal/transport/http2"
)

// Web sets the handler for requests over TLS that are not gRPC, which etcd also serves. Without a
// handler, and on plaintext connections, such requests get status 415. The handler must limit the
// size of request bodies. Web must be called before Run.
func (s *Server) Web(handler http.Handler) { s.transport.web = handler }

// startWeb starts the web handler for a request that is not gRPC. It does nothing if there is no
// handler or the connection does not use TLS.
func (c *call) startWeb(h *http2.Header, timeout string) {
	tls := Peer{c.conn.peer}.TLS()
	if c.transport.web == nil || tls == nil {
		return
	}
	c.inbox = newInbox(c)
	c.begin()
	r := &http.Request{
		Method:        h.Method,
		RequestURI:    h.Path,
		Proto:         "HTTP/2.0",
		ProtoMajor:    2,
		Header:        http.Header{},
		ContentLength: -1,
		RemoteAddr:    c.conn.peer.Addr.String(),
		TLS:           tls,
		Body:          c.inbox,
	}
	for _, f := range h.Fields {
		switch {
		case f.Name == ":authority", f.Name == "host" && r.Host == "":
			r.Host = f.Value
		case f.Name[0] != ':' && f.Name != "host":
			r.Header.Add(f.Name, f.Value)
		}
	}
	if n, err := strconv.ParseInt(r.Header.Get("Content-Length"), 10, 64); err == nil {
		r.ContentLength = n
	}
	if timeout != "" { // the JSON gateway honors this header
		r.Header.Set("Grpc-Timeout", timeout)
	}
	c.transport.handlers.Add(1)
	go c.serveWeb(r)
}

// serveWeb runs the web handler. The request's context carries none of the call's values, because a
// client certificate must not identify a user here.
func (c *call) serveWeb(r *http.Request) {
	w := &webResponse{call: c, header: http.Header{}, bodyless: r.Method == http.MethodHead}
	defer c.Flush()
	defer c.done()
	defer func() {
		w.reading.set(time.Time{}, nil)
		w.writing.set(time.Time{}, nil)
		if recover() != nil { // as in net/http, a panic fails only this request
			c.Reset(protocol.ErrCodeInternal)
			return
		}
		w.finish()
	}()
	var err error
	r.URL, err = url.ParseRequestURI(r.RequestURI)
	if err != nil {
		http.Error(w, "400 Bad Request", http.StatusBadRequest)
		return
	}
	if strings.EqualFold(r.Header.Get("Expect"), "100-continue") {
		header := []hpack.HeaderField{{Name: ":status", Value: "100"}}
		c.Send(&http2.Response{Header: header}) //nolint:errcheck // the client has disconnected
		c.FlushSoon()
	}
	c.transport.web.ServeHTTP(w, r.WithContext(c.std()))
}

// webResponse implements http.ResponseWriter and the methods that http.ResponseController uses.
type webResponse struct {
	call     *call
	header   http.Header
	bodyless bool // the request method is HEAD

	status     int         // 0 until WriteHeader is called
	sent       http.Header // a snapshot of header taken by WriteHeader
	headerSent bool
	buf        []byte // body bytes not yet sent
	length     int    // total body bytes written

	reading, writing webDeadline
}

// webBuffer is the number of body bytes that are buffered before sending. It fits in one frame.
const webBuffer = 16 << 10

func (w *webResponse) Header() http.Header { return w.header }

func (w *webResponse) WriteHeader(status int) {
	if w.status == 0 && status >= http.StatusOK {
		w.status = status
		w.sent = w.header.Clone()
	}
}

func (w *webResponse) Write(b []byte) (n int, err error) {
	w.WriteHeader(http.StatusOK)
	w.length += len(b)
	if w.bodyless {
		return len(b), nil
	}
	for n < len(b) {
		took := min(len(b)-n, webBuffer-len(w.buf))
		w.buf = append(w.buf, b[n:n+took]...)
		n += took
		if len(w.buf) == webBuffer {
			if err := w.FlushError(); err != nil {
				return n, err
			}
		}
	}
	return n, nil
}

// Flush implements http.Flusher.
func (w *webResponse) Flush() { w.FlushError() } //nolint:errcheck // the next Write reports the error

// FlushError sends the buffered data. It blocks while the client is not reading.
func (w *webResponse) FlushError() error {
	w.WriteHeader(http.StatusOK)
	if err := w.call.Wait(); err != nil {
		return err
	}
	return w.send(false)
}

func (w *webResponse) send(last bool) error {
	resp := &http2.Response{Head: w.buf, Last: last, EndsRequest: last}
	if !w.headerSent {
		resp.Header = w.fields()
		w.headerSent = true
	}
	w.buf = w.buf[:0]
	err := w.call.Send(resp)
	w.call.FlushSoon()
	return err
}

// finish sends any buffered data and ends the response.
func (w *webResponse) finish() {
	w.WriteHeader(http.StatusOK)
	if _, given := w.sent["Content-Length"]; !given && !w.headerSent && (!w.bodyless || w.length > 0) {
		w.sent.Set("Content-Length", strconv.Itoa(w.length))
	}
	early := !w.call.inbox.complete()
	if (early || len(w.buf) > 0) && w.send(false) != nil {
		return
	}
	// If the request is unfinished, ending the response resets the stream. Flush first, because
	// curl drops a response that arrives together with a reset.
	if early {
		w.call.Flush()
	}
	w.send(true) //nolint:errcheck // the client has disconnected
}

// fields returns the response header, including the fields that net/http would add.
func (w *webResponse) fields() []hpack.HeaderField {
	if _, given := w.sent["Content-Type"]; !given && len(w.buf) > 0 {
		w.sent.Set("Content-Type", http.DetectContentType(w.buf))
	}
	if _, given := w.sent["Date"]; !given {
		w.sent.Set("Date", time.Now().UTC().Format(http.TimeFormat))
	}
	fields := []hpack.HeaderField{{Name: ":status", Value: strconv.Itoa(w.status)}}
	for name, values := range w.sent {
		switch name {
		case "Connection", "Keep-Alive", "Proxy-Connection", "Trailer", "Transfer-Encoding", "Upgrade":
			continue // HTTP/2 forbids connection-specific fields, and trailers are not supported
		}
		for _, v := range values {
			if httpguts.ValidHeaderFieldName(name) && httpguts.ValidHeaderFieldValue(v) {
				fields = append(fields, hpack.HeaderField{Name: strings.ToLower(name), Value: v})
			}
		}
	}
	return fields
}

// SetReadDeadline supports http.ResponseController. Any goroutine may call it.
func (w *webResponse) SetReadDeadline(at time.Time) error {
	w.reading.set(at, func() { w.call.inbox.end(os.ErrDeadlineExceeded) })
	return nil
}

// SetWriteDeadline supports http.ResponseController. The request is aborted when the deadline
// passes.
func (w *webResponse) SetWriteDeadline(at time.Time) error {
	w.writing.set(at, func() {
		w.call.Reset(protocol.ErrCodeInternal)
		w.call.Cancel()
	})
	return nil
}

// webDeadline calls a function at a deadline that can be changed.
type webDeadline struct {
	mu    sync.Mutex
	timer *time.Timer
}

// set replaces the deadline. The zero time clears it.
func (d *webDeadline) set(at time.Time, over func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.timer != nil {
		d.timer.Stop()
		d.timer = nil
	}
	if !at.IsZero() {
		d.timer = time.AfterFunc(time.Until(at), over)
	}
}
