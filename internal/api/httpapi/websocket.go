package httpapi

import (
	"bytes"
	"context"
	"crypto/fips140"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/gorilla/websocket"

	"kvd/internal/base/bounded"
)

// A script in a browser cannot read a response while it is still writing the request, so it uses a
// WebSocket for streaming RPCs. Each frame from the client is one JSON request, and each response
// is sent as one frame.

// closeTimeout limits the closing handshake of a WebSocket.
const closeTimeout = time.Second

func isWebSocket(r *http.Request) bool { return websocket.IsWebSocketUpgrade(r) }

// serveWebSocket serves a WebSocket by treating its frames as the body of a POST request. Closing the
// WebSocket cancels the RPC.
func (h *jsonHandler) serveWebSocket(w http.ResponseWriter, r *http.Request) {
	var header http.Header
	if strings.HasPrefix(r.Header.Get("Sec-WebSocket-Protocol"), "Bearer") {
		header = http.Header{"Sec-WebSocket-Protocol": {"Bearer"}}
	}
	// guard has already checked the origin
	upgrader := websocket.Upgrader{CheckOrigin: func(*http.Request) bool { return true }}
	var (
		conn *websocket.Conn
		err  error
	)
	// The handshake's use of SHA-1 (RFC 6455) has no security purpose, so it is allowed in FIPS
	// 140-only mode.
	fips140.WithoutEnforcement(func() { conn, err = upgrader.Upgrade(w, r, header) })
	if err != nil {
		h.log.Debug("WebSocket upgrade failed", "remote", r.RemoteAddr, "error", err)
		return // the upgrader has sent the error response
	}
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })() // unblock all reads and writes
	conn.SetReadLimit(h.limit)
	body, frames := io.Pipe()
	reading := make(chan struct{})
	go func() {
		defer close(reading)
		defer cancel()
		frames.CloseWithError(h.receive(conn, frames))
	}()
	out := &frameWriter{conn: conn, header: http.Header{}, backlog: h.newBacklog(r.RemoteAddr)}
	h.serveRPC(out, asPost(ctx, r, body))
	out.finish()
	if out.err != nil {
		cancel() // no close frame will arrive
	}
	body.Close()                                                 //nolint:errcheck // never fails
	conn.NetConn().SetReadDeadline(time.Now().Add(closeTimeout)) //nolint:errcheck // the client has disconnected
	// wait for the client's close frame; closing with unread input could discard our own close
	// frame
	<-reading
}

// receive copies each frame, followed by a newline, until the WebSocket closes. It keeps reading
// after the RPC has ended, so that the client can still receive the error.
func (h *jsonHandler) receive(conn *websocket.Conn, to io.Writer) error {
	abort := func() { conn.NetConn().SetReadDeadline(time.Unix(1, 0)) } //nolint:errcheck // fails only if the connection is closed
	body := &meteredBody{budget: h.memory.Requests, abort: abort}
	defer body.release()
	for {
		_, frame, err := conn.NextReader()
		if err != nil {
			return io.EOF
		}
		body.from = frame
		body.renew(h.limit + 1) // the WebSocket's read limit enforces the size
		text, err := bounded.ReadAll(body, h.limit+1)
		body.release()
		if err != nil {
			return io.EOF
		}
		if _, err := to.Write(append(text, '\n')); err != nil {
			to = io.Discard
		}
	}
}

// webSocketToken returns the Authorization header value for a WebSocket's token, or "" if there is no
// token. The client sends the token in a cookie, or as a second subprotocol after "Bearer".
func webSocketToken(r *http.Request) string {
	if cookie, err := r.Cookie("token"); err == nil {
		return "Bearer " + cookie.Value
	}
	if offered := r.Header.Get("Sec-WebSocket-Protocol"); offered != "" {
		_, token, _ := strings.Cut(offered, "Bearer,")
		return "Bearer " + strings.TrimSpace(token)
	}
	return ""
}

// asPost returns the POST request that is equivalent to a WebSocket request. It keeps only the
// headers that carry the origin and the token.
func asPost(ctx context.Context, r *http.Request, body io.ReadCloser) *http.Request {
	header := http.Header{}
	if token := webSocketToken(r); token != "" {
		header.Set("Authorization", token)
	}
	for _, name := range []string{"Origin", "Referer"} {
		if value := r.Header.Get(name); value != "" {
			header.Set(name, value)
		}
	}
	post := &http.Request{
		Method: http.MethodPost, URL: r.URL, Proto: r.Proto, ProtoMajor: r.ProtoMajor, ProtoMinor: r.ProtoMinor,
		Header: header, Body: body, ContentLength: -1, Host: r.Host, RemoteAddr: r.RemoteAddr, TLS: r.TLS,
	}
	return post.WithContext(ctx)
}

// frameWriter sends each line that is written to it as a frame.
type frameWriter struct {
	conn    *websocket.Conn
	header  http.Header
	backlog *backlog
	line    []byte // the incomplete current line
	err     error
}

func (f *frameWriter) Header() http.Header { return f.header }
func (f *frameWriter) WriteHeader(int)     {}
func (f *frameWriter) Flush()              {}

// SetWriteDeadline supports http.ResponseController.
func (f *frameWriter) SetWriteDeadline(at time.Time) error { return f.conn.SetWriteDeadline(at) }

func (f *frameWriter) Write(b []byte) (int, error) {
	f.line = append(f.line, b...)
	for f.err == nil {
		line, rest, found := bytes.Cut(f.line, []byte("\n"))
		if !found {
			break
		}
		f.send(line)
		f.line = append(f.line[:0], rest...)
	}
	if f.err != nil {
		return 0, f.err
	}
	return len(b), nil
}

func (f *frameWriter) send(line []byte) {
	if len(line) > 0 && f.err == nil {
		f.backlog.begin(len(line), func() { f.conn.NetConn().Close() })
		defer f.backlog.end()
		f.err = f.conn.WriteMessage(websocket.TextMessage, line)
	}
}

// finish sends any remaining text and the close frame.
func (f *frameWriter) finish() {
	f.send(f.line)
	closeFrame := websocket.FormatCloseMessage(websocket.CloseNormalClosure, "")
	f.conn.WriteControl(websocket.CloseMessage, closeFrame, time.Now().Add(closeTimeout)) //nolint:errcheck // the client has disconnected
}
