package rpc

import (
	"strings"
	"sync"
	"testing"
)

// A malformed request is reported with its sender's address. Requests that are rejected for other
// reasons are not reported.
func TestMalformedRequestIsReportedOnce(t *testing.T) {
	var mu sync.Mutex
	var reported []string
	server := NewServer(Options{Handlers: oddHandlers(), MaxMessage: oddMax, Malformed: func(from string, why error) {
		mu.Lock()
		defer mu.Unlock()
		if !strings.HasPrefix(from, "127.0.0.1:") {
			t.Errorf("reported %s", from)
		}
		reported = append(reported, why.Error())
	}})
	address := run(t, server, newListener(t))
	unreadable := map[string]bool{
		"another content type": true, "a content type that begins alike": true, "no content type": true, "GET": true,
		"no authority": true, "two hosts": true, "a connection header": true, "a header in upper case": true,
		"bad binary metadata": true, "a bad timeout": true, "a timeout without a unit": true, "a too long timeout": true,
		"a piece of a head": true, "a piece of a message": true, "two messages in a stream of one": true, "a piece in a stream": true,
		"a strange flag": true, "a message that does not unpack": true, "a compressed message without an encoding": true,
	}
	for _, c := range oddCalls() {
		c.send(t, address)
		mu.Lock()
		if want := unreadable[c.what]; want != (len(reported) == 1) || len(reported) > 1 {
			t.Errorf("%s: reported %q", c.what, reported)
		}
		reported = nil
		mu.Unlock()
	}
}
