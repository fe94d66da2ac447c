package provision

import (
	"cmp"
	"context"
	"crypto/rand"
	"io"
	"net"
	"net/url"
	"strings"
	"sync"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/client/apiclient"
	"kvd/internal/cluster/procedure"
)

const (
	// claimGreeting begins the line that a recovery sends to everyone who connects to the peer port.
	claimGreeting = "kvd: a recovery is in progress: "
	// claimWatch is the pause between the two surveys that follow a claim. One survey could miss a
	// recovery on another host, whose port is briefly closed after its command has released the
	// port and before its member listens.
	claimWatch = 3 * time.Second
)

// A claim holds this host's peer port while its member is stopped, so that a recovery on another host
// sees this one. Each command claims its own port before it probes the other hosts, so two
// concurrent commands cannot both overlook each other.
type claim struct {
	greeting  string // unique, so that this host recognizes itself under a former URL
	listeners []net.Listener
	serving   sync.WaitGroup
}

// hold listens on the TCP addresses among urls. It skips an address that is in use, because any
// open peer port makes a recovery on another host stop, no matter which process holds the port.
func (c *claim) hold(ctx context.Context, urls []url.URL) {
	c.greeting = claimGreeting + rand.Text() + "\n"
	for _, u := range urls {
		if strings.HasPrefix(u.Scheme, "unix") {
			continue
		}
		if l, err := new(net.ListenConfig).Listen(ctx, "tcp", u.Host); err == nil {
			c.listeners = append(c.listeners, l)
			c.serving.Go(func() { c.greet(l) })
		}
	}
}

func (c *claim) greet(l net.Listener) {
	for {
		conn, err := l.Accept()
		if err != nil {
			return
		}
		io.WriteString(conn, c.greeting) //nolint:errcheck // the caller may only have tested the port
		conn.Close()
	}
}

// release frees the port. It may be called at any time, and repeatedly.
func (c *claim) release() {
	for _, l := range c.listeners {
		l.Close()
	}
	c.listeners = nil
	c.serving.Wait()
}

// greetingAt returns the greeting of the claim at any of a host's peer URLs, or "" if there is none.
func greetingAt(ctx context.Context, peerURLs ...string) (greeting string) {
	for _, peerURL := range peerURLs {
		greeting = cmp.Or(greeting, readGreeting(ctx, peerURL))
	}
	return greeting
}

func readGreeting(ctx context.Context, peerURL string) string {
	ctx, cancel := context.WithTimeout(ctx, apiclient.DialTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", parseURL(peerURL).Host)
	if err != nil {
		return ""
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	text, _ := io.ReadAll(io.LimitReader(conn, 256)) // A member sends nothing unasked.
	if !strings.HasPrefix(string(text), claimGreeting) {
		return ""
	}
	return string(text)
}

// claimPort holds the peer port of the stopped member, as the planned settings configure it.
func (r *recovery) claimPort(ctx context.Context) {
	c, err := r.config.preview()
	if err != nil { // Writing the configuration reports the error.
		c = r.config.Config
	}
	r.claim.hold(ctx, c.Listen.Peer)
}

// checkAgain repeats the plan's check of the other hosts, after claimPort and before the first change to the
// data. Only a check that follows the claim is sure to see a recovery on another host.
func (r *recovery) checkAgain(ctx context.Context, check func(context.Context) error) error {
	if len(r.others) == 0 {
		return nil
	}
	approved := r.recoveryFacts
	err := check(ctx)
	if err == nil {
		err = clock.Sleep(ctx, claimWatch)
	}
	if err == nil {
		err = check(ctx)
	}
	if err == nil && !approved.covers(r.recoveryFacts) {
		err = procedure.ErrChanged
	}
	return r.withMemberState(err)
}
