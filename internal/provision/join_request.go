package provision

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/pki"
	"kvd/internal/state/member"
)

// joinPollInterval is the delay between join requests.
const joinPollInterval = time.Second

// joinRequest sends this host's join request to the cluster that created the token.
type joinRequest struct {
	Console
	data     *dataDirectory
	token    pki.Token
	name     string
	peerURL  string
	replaces member.ID            // the dead member to remove first; 0 if none
	external *externalCertificate // nil if the cluster issues the certificate

	client *pki.JoinClient // set by open
	newKey bool            // open generated the host's key
}

func isRejection(err error) bool {
	_, rejected := errors.AsType[*pki.RejectedError](err)
	return rejected
}

func isSigned(r *pki.JoinResponse) bool { return r.Certificates != nil }

func (r *joinRequest) newClient() *pki.JoinClient {
	return &pki.JoinClient{Token: r.token, Name: r.name, PeerURL: r.peerURL, Member: r.data.member, Replaces: r.replaces}
}

// open loads the host's key and certificate. It generates a key if there is none.
func (r *joinRequest) open() (err error) {
	r.client = r.newClient()
	if r.data.member != 0 {
		r.client.Certificate, err = r.data.read(pki.TLSDirectory, pki.PeerFile)
		if err != nil {
			return err
		}
	}
	if r.external != nil {
		r.client.Key = r.external.key
		r.client.VerifyServer = r.external.verifyMember
		return nil
	}
	r.newKey = !r.data.hasKey()
	r.client.Key, err = r.data.key()
	return err
}

// matchesTrustedCA reports whether the host trusts the CA that the token pins.
func (r *joinRequest) matchesTrustedCA() bool {
	trusted, err := r.data.read(pki.TLSDirectory, pki.MembersCAFile)
	return err == nil && r.token.MatchesCA(trusted)
}

// check validates the token with the cluster before the user is prompted. It changes neither this
// host nor the cluster. keepsKey reports whether the host will keep the key that is in its data
// directory.
func (r *joinRequest) check(ctx context.Context, keepsKey bool) error {
	if err := r.openForDryRun(keepsKey); err != nil {
		return err
	}
	return explainUnreachable(r.client.Check(ctx))
}

// preview is like check, but asks what would happen if this host joined as a new member.
func (r *joinRequest) preview(ctx context.Context, keepsKey bool) (*pki.Preview, error) {
	if err := r.openForDryRun(keepsKey); err != nil {
		return nil, err
	}
	p, err := r.client.Preview(ctx)
	return p, explainUnreachable(err)
}

// openForDryRun is like open, but stores no key.
func (r *joinRequest) openForDryRun(keepsKey bool) (err error) {
	if r.external != nil || keepsKey && r.data.hasKey() {
		return r.open()
	}
	r.client = r.newClient()
	r.client.Key, _, err = pki.NewKey()
	return err
}

// serveIdentity listens on the peer URL and presents the host's key until stop is called.
func (r *joinRequest) serveIdentity(ctx context.Context) (stop func(), err error) {
	at, err := url.Parse(r.peerURL)
	if err != nil {
		return nil, err
	}
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", at.Host)
	if err != nil {
		return nil, fmt.Errorf("listen on the peer address %s: %w", at.Host, err)
	}
	// If serving fails, the cluster cannot connect back, and its response to the join request says so.
	return parallel.Start(ctx, func(ctx context.Context) { _ = r.client.ServeIdentity(ctx, l) }), nil
}

// send repeats the request until the cluster has issued this host's certificates.
func (r *joinRequest) send(ctx context.Context) (*pki.JoinResponse, error) {
	return r.poll(ctx, nil, isSigned)
}

// poll repeats the request until done returns true for a response, and prints what the cluster is
// waiting for. The argument last is the previous response, or nil. Once a request has reached the
// cluster, poll retries every error except a rejection.
func (r *joinRequest) poll(ctx context.Context, last *pki.JoinResponse, done func(*pki.JoinResponse) bool) (*pki.JoinResponse, error) {
	for shown := ""; ; {
		response, err := r.client.Join(ctx)
		switch {
		case isRejection(err), err != nil && last == nil && !r.client.Sent:
			return nil, explainUnreachable(err)
		case err != nil && last == nil:
			last = &pki.JoinResponse{Wait: err.Error()}
			r.Printf("Retrying: %v.", err)
		case err == nil && done(response):
			return response, nil
		case err == nil:
			last = response
			if last.Wait != shown {
				shown = last.Wait
				r.Printf("Waiting: %s.", shown)
			}
		}
		if clock.Sleep(ctx, joinPollInterval) != nil {
			return nil, errors.Join(errors.New(last.Wait), err)
		}
	}
}

// abandon cleans up after a failed request and returns cause. If the cluster does not know the
// host's key, abandon deletes it, so that a rejected host is left unchanged.
func (r *joinRequest) abandon(cause error) error {
	mayBeKnown := !r.newKey // An earlier run may have sent the key.
	if r.client.Sent {
		rejection, rejected := errors.AsType[*pki.RejectedError](cause)
		mayBeKnown = !rejected || rejection.Known
	}
	if mayBeKnown || r.data.has(pki.TLSDirectory, pki.PeerFile) {
		return cause
	}
	return errors.Join(cause, r.data.Root.RemoveAll(pki.TLSDirectory))
}

// explainUnreachable adds a remedy to err if the connection to the token's host failed.
func explainUnreachable(err error) error {
	failed, ok := errors.AsType[*net.OpError](err)
	if !ok || failed.Op != "dial" || failed.Addr == nil {
		return err
	}
	host, port, _ := net.SplitHostPort(failed.Addr.String())
	return fmt.Errorf("this host cannot reach the cluster: %w\ncheck that kvd is running on %s, and open port %s there:\n%s",
		err, host, port, firewallCommands(port))
}
