package daemon

import (
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"kvd/internal/pki"
	"kvd/internal/testkit"
)

// wantShortLines fails if a log line is longer than a warning with three values of the maximum
// length.
func wantShortLines(t *testing.T, log *records) {
	t.Helper()
	for line := range strings.Lines(log.String()) {
		if len(line) > 4<<10 {
			t.Errorf("a line has %d bytes: %.200s", len(line), line)
		}
	}
}

func TestRejectedRequestsLogShortLines(t *testing.T) {
	d := start(t, flags(t.TempDir(), "--host-whitelist=127.0.0.1", "--cors=http://good.example:8080")...)
	long := strings.Repeat("a", 100_000)
	for message, spoil := range map[string]func(*http.Request){
		"rejected a request because its host is not in host-whitelist": func(r *http.Request) { r.Host = long },
		"rejected a request because its origin is not in cors":         func(r *http.Request) { r.Header.Set("Origin", "http://"+long) },
	} {
		r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+d.client(t)+"/v3/"+long, nil))(t)
		spoil(r)
		if _, _, answer := roundTrip(t, http.DefaultClient, r); len(answer) > 1<<10 {
			t.Errorf("an answer has %d bytes", len(answer))
		}
		d.log.wait(t, message, 0)
	}
	wantShortLines(t, d.log)
}

func TestUnknownPeersCauseFewAndShortLogLines(t *testing.T) {
	t.Parallel()
	m := startSecured(t, 1)[0]
	say := func(conn net.Conn, text string) {
		defer conn.Close()
		testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
		fmt.Fprint(conn, text)
		io.Copy(io.Discard, conn)
	}
	joiner := testkit.Value(tls.Dial("tcp", m.peer, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{pki.Protocol}}))(t)
	say(joiner, fmt.Sprintf(`{"name":%q}`, strings.Repeat("a", 60_000)))
	if name := field(m.log.wait(t, "rejected a join request", 0), "name"); !strings.Contains(name, "(60000 bytes)") {
		t.Errorf("its name is logged as %.100s", name)
	}
	wantShortLines(t, m.log)

	rejected := func() int { return strings.Count(m.log.String(), "WARN  rejected connection") }
	began, before := time.Now(), rejected()
	for range 300 {
		conn := testkit.Value(net.Dial("tcp", m.peer))(t)
		say(conn, "this is no TLS")
	}
	if lines, most := rejected()-before, 101+int(time.Since(began).Seconds()); lines == 0 || lines > most {
		t.Errorf("%d lines, want up to %d", lines, most)
	}
}
