package ui

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

func TestLinkWorksOnceAndExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		links := New(Dependencies{}).links
		used, late := links.issue(identity{user: "alice", linked: true}), links.issue(identity{linked: true})
		time.Sleep(linkTTL - time.Second)
		if p, ok := links.spend(used); !ok || p.user != "alice" {
			t.Errorf("in time: %+v, %t", p, ok)
		}
		if _, ok := links.spend(used); ok || !links.anyLinked() {
			t.Errorf("used again: %t; the other one is left: %t", ok, links.anyLinked())
		}
		time.Sleep(time.Second)
		if _, ok := links.spend(late); ok {
			t.Error("a link works after its end")
		}
	})
}

func TestSessionExpiresWhenIdleOrTooOld(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sessions, begun := New(Dependencies{}).sessions, time.Now()
		busy, idle := sessions.issue(identity{linked: true}), sessions.issue(identity{})
		for {
			time.Sleep(sessionIdle / 2)
			if _, ok := sessions.use(busy); !ok {
				break
			}
			if time.Since(begun) == sessionIdle {
				if _, ok := sessions.use(idle); ok {
					t.Error("an idle session goes on")
				}
			}
			if time.Since(begun) > sessionTTL {
				t.Fatal("a busy session does not end")
			}
		}
		if time.Since(begun) != sessionTTL || sessions.anyLinked() {
			t.Errorf("it ended after %s; the port is still needed: %t", time.Since(begun), sessions.anyLinked())
		}
	})
}

func TestSessionsAreLimitedAndOneUserCannotEvictAnother(t *testing.T) {
	sessions := New(Dependencies{}).sessions
	first := sessions.issue(identity{user: "alice"})
	for range 2 * maxTickets {
		sessions.issue(identity{user: "bob"})
	}
	if _, ok := sessions.use(first); !ok || len(sessions.all) != 1+maxTicketsPerUser {
		t.Errorf("alice is signed in: %t; there are %d sessions", ok, len(sessions.all))
	}
	for i := range 2 * maxTickets {
		sessions.issue(identity{user: fmt.Sprint(i)})
	}
	if len(sessions.all) != maxTickets {
		t.Errorf("there are %d sessions", len(sessions.all))
	}
}

func TestTheLoopbackPortIsOpenWhileItIsNeeded(t *testing.T) {
	var l loopback
	var address string
	open := func() error {
		return l.open(http.NotFoundHandler(), slog.New(slog.DiscardHandler), func(at string) { address = at })
	}
	testkit.Must(t, open())
	l.closeUnless(func() bool { return true })
	resp, err := http.Get("http://" + address)
	if host, _, _ := net.SplitHostPort(address); err != nil || host != "127.0.0.1" {
		t.Fatalf("at %s: %v", address, err)
	}
	resp.Body.Close()
	l.closeUnless(func() bool { return false })
	if _, err := net.Dial("tcp", address); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("when the port is not needed: %v", err)
	}
	if err := open(); err != nil {
		t.Errorf("for the next link: %v", err)
	}
	if l.shutdown(); open() == nil {
		t.Error("a member that stops opens it again")
	}
}
