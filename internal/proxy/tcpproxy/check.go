package tcpproxy

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"kvd/internal/base/parallel"
	"kvd/internal/base/pemfile"
)

// statusInterval is the interval between status reports.
const statusInterval = time.Second

// monitor checks the endpoints at startup. It then periodically repeats DNS discovery and the
// checks, and reports the status.
func (p *Proxy) monitor(ctx context.Context) {
	due := time.NewTicker(p.o.RetryDelay)
	defer due.Stop()
	status := time.NewTicker(statusInterval)
	defer status.Stop()
	p.checkAll(ctx)
	for {
		p.report()
		select {
		case <-ctx.Done():
			return
		case <-status.C:
			continue
		case <-due.C:
		case <-p.retry:
		}
		p.rediscover(ctx)
		p.checkAll(ctx)
	}
}

// rediscover replaces the endpoints with the current result of DNS discovery.
func (p *Proxy) rediscover(ctx context.Context) {
	if p.o.SRV.Domain == "" {
		return
	}
	found, err := p.discover(ctx)
	if err == nil {
		err = p.rejectOwnAddress(ctx, found)
	}
	switch {
	case ctx.Err() != nil:
	case err != nil:
		p.log.Warn("DNS discovery failed; keeping the current endpoints", "discovery-srv", p.o.SRV.Domain, "error", err)
	default:
		p.targets.replace(found)
	}
}

// checkAll concurrently checks all endpoints that are inactive or require certificate verification.
func (p *Proxy) checkAll(ctx context.Context) {
	parallel.Each(p.targets.toCheck(), func(_ int, t *target) {
		active := p.targets.isActive(t)
		err := p.check(ctx, t)
		switch {
		case ctx.Err() != nil:
		case err != nil && active:
			p.failed(t, err)
		case err != nil:
			p.log.Warn("failed to activate endpoint (stay inactive for another interval)",
				"address", t.address(), "interval", p.o.RetryDelay, "error", err)
		default:
			p.activated(t)
		}
	})
}

func (p *Proxy) activated(t *target) {
	p.allDown.Store(false)
	if p.targets.setActive(t, true) {
		p.log.Info("activated", "address", t.address())
	}
}

func (p *Proxy) failed(t *target, err error) {
	if p.targets.setActive(t, false) {
		p.log.Warn("deactivated endpoint", "address", t.address(), "interval", p.o.RetryDelay, "error", err)
	}
}

// check returns an error if an endpoint is unreachable or its certificate fails verification.
func (p *Proxy) check(ctx context.Context, t *target) error {
	if !t.verify {
		conn, err := p.dial(ctx, t.address())
		if err != nil {
			return err
		}
		return conn.Close()
	}
	err := p.verify(ctx, t, t.host)
	if _, isMisnamed := errors.AsType[x509.HostnameError](err); isMisnamed && t.otherName != "" {
		return p.verify(ctx, t, t.otherName)
	}
	return err
}

// verify checks that an endpoint presents a valid certificate for name. The handshake may still
// fail afterward because the endpoint requires a client certificate. That failure is ignored,
// because clients present their own certificates.
func (p *Proxy) verify(ctx context.Context, t *target, name string) error {
	roots, err := p.roots()
	if err != nil {
		return err
	}
	conn, err := p.dial(ctx, t.address())
	if err != nil {
		return err
	}
	defer conn.Close()
	verified := false
	ctx, cancel := context.WithTimeout(ctx, p.o.DialTimeout)
	defer cancel()
	err = tls.Client(conn, &tls.Config{
		RootCAs: roots, ServerName: name, MinVersion: tls.VersionTLS12, NextProtos: []string{"h2"},
		VerifyConnection: func(tls.ConnectionState) error { // called only after the certificate has been verified
			verified = true
			return nil
		},
	}).HandshakeContext(ctx)
	if verified {
		return nil
	}
	return fmt.Errorf("cannot verify the certificate of %s: %w", t.address(), err)
}

// roots loads the current contents of the trusted CA file. If no file is configured, it returns
// nil, which selects the system roots.
func (p *Proxy) roots() (*x509.CertPool, error) {
	if p.o.TrustedCAFile == "" {
		return nil, nil
	}
	pool, err := pemfile.ReadRoots(p.o.TrustedCAFile)
	if err != nil {
		return nil, fmt.Errorf("read --trusted-ca-file: %w", err)
	}
	return pool, nil
}
