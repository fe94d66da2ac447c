package main

import (
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// The gateway reports readiness once it has reached a member, sends watchdog notifications, retries
// its endpoints on request, and drains connections when it is stopped.
func TestGatewayNotifiesSystemd(t *testing.T) {
	t.Parallel()
	m := newManager(t)
	at, place := testkit.FreeAddress(t), testkit.FreeAddress(t)
	p := launch(t, command(t, []string{"NOTIFY_SOCKET=" + m.path, "WATCHDOG_USEC=600000"},
		"gateway", "start", "--listen-addr="+at, "--endpoints="+place, "--retry-delay=1h"))
	before := m.expect(t, "STATUS=gateway, 0 of 1 endpoints active")
	before = append(before, m.expect(t, "WATCHDOG=1")...)
	for _, text := range before {
		if strings.Contains(text, "READY=1") {
			t.Errorf("ready without a member: %q", text)
		}
	}
	member := launch(t, command(t, nil, append(flags(t.TempDir()), "--listen-client-urls=http://"+place)...))
	member.client(t)
	p.signal(t, syscall.SIGHUP)
	m.expect(t, "READY=1\nSTATUS=gateway, 1 of 1 endpoints active")
	m.expect(t, "WATCHDOG=1")
	p.awaitLine(t, "activated")

	c := dial(t, at)
	testkit.Value(c.Put(boundedContext(t), "k", "v"))(t)
	response := testkit.Value(c.Get(boundedContext(t), "k"))(t)
	if len(response.Kvs) != 1 || string(response.Kvs[0].Value) != "v" {
		t.Errorf("got %v", response.Kvs)
	}
	m.expect(t, "1 connections")
	p.signal(t, syscall.SIGTERM)
	m.expect(t, "STOPPING=1")
	testkit.Must(t, c.Close())
	p.wantStatus(t, 0)
}

func TestGatewayClosesConnectionsAfterDrainTimeout(t *testing.T) {
	t.Parallel()
	place := testkit.FreeAddress(t)
	member, err := net.Listen("tcp", place)
	testkit.Must(t, err)
	defer member.Close()
	at := testkit.FreeAddress(t)
	p := launch(t, command(t, nil, "gateway", "--listen-addr="+at, "--endpoints="+place, "--drain-timeout=100ms"))
	p.awaitLine(t, "activated")
	conn := testkit.Value(net.Dial("tcp", at))(t)
	defer conn.Close()
	testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
	for range 2 { // the gateway's probe and the client's connection
		at := testkit.Value(member.Accept())(t)
		defer at.Close()
		at.Write([]byte("x")) // The probe may have disconnected already.
	}
	_, err = conn.Read(make([]byte, 1)) // The gateway forwards the byte.
	testkit.Must(t, err)
	p.stop(t)
	p.awaitLine(t, "closing the remaining connections")
	if _, err := conn.Read(make([]byte, 1)); err == nil {
		t.Error("the client is still connected")
	}
}

func TestGatewayReportsStartupErrors(t *testing.T) {
	t.Parallel()
	taken := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	defer taken.Close()
	at := testkit.FreeAddress(t)
	for want, args := range map[string][]string{
		"every connection would loop": {"--endpoints=" + at},
		"is not host:port":            {"--endpoints=127.0.0.1"},
		"no endpoints found":          {"--endpoints="},
		"listen for clients":          {"--listen-addr=" + taken.Addr().String()},
		"read --trusted-ca-file":      {"--trusted-ca-file=/nowhere/ca.crt"},
		"unknown flag: --nonsense":    {"--nonsense"},
		`unknown command "stop"`:      {"stop"},
	} {
		status, output := runToExit(t, nil, append([]string{"gateway", "--listen-addr=" + at}, args...)...)
		if status != 1 || !strings.Contains(output, want) {
			t.Errorf("%v: status %d, want %q in\n%s", args, status, want, output)
		}
	}
}
