package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/authority"
)

// askAgain is the time between two questions how far the member is.
const askAgain = time.Second

func isSigned(a *authority.JoinResponse) bool { return a.Certificates != nil }

// newGuest returns this host as it speaks to the cluster. made says that its key is new.
func (j *joining) newGuest() (guest *authority.JoinClient, made bool, err error) {
	h := j.host
	guest = &authority.JoinClient{Token: j.token, Name: h.options.name, PeerURL: j.peerURL, Member: h.member, VerifyServer: h.options.own.judge()}
	if h.member != 0 {
		if guest.Certificate, err = h.read(authority.TLSDirectory, authority.PeerFile); err != nil {
			return nil, false, err
		}
	}
	guest.Key, made, err = h.ownKey()
	return guest, made, err
}

// checkToken tries the token, and changes nothing here or in the cluster: nobody is to say yes in vain.
func (j *joining) checkToken(ctx context.Context) error {
	h := j.host
	guest := &authority.JoinClient{Token: j.token, Name: h.options.name, PeerURL: j.peerURL, Member: h.member, VerifyServer: h.options.own.judge()}
	var err error
	if h.options.own != nil || j.replaced == nil && h.has(authority.TLSDirectory, authority.KeyFile) {
		guest, _, err = j.newGuest()
	} else {
		guest.Key, _, err = authority.NewKey()
	}
	if err != nil {
		return err
	}
	return explainUnreachable(guest.Check(ctx))
}

// askFirst asks until the cluster has signed for this host. The cluster connects to a host that it does not
// know yet, so the command answers at the member's address, unless that would take the port from a member
// that is starting.
func (j *joining) askFirst(ctx context.Context, guest *authority.JoinClient) (*authority.JoinResponse, error) {
	h := j.host
	if h.has(rejoinNote) || h.member != 0 && len(h.moves) == 0 && guest.Certificate != nil {
		answer, err := j.ask(ctx, guest, nil, isSigned)
		if refused := (*authority.RefusedError)(nil); !errors.As(err, &refused) || h.serves() {
			return answer, err
		}
	}
	at, err := url.Parse(j.peerURL)
	if err != nil {
		return nil, err
	}
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", at.Host)
	if err != nil && !h.runs() {
		return nil, fmt.Errorf("members are to reach this host at %s: %w", at.Host, err)
	}
	if err == nil {
		identifying, stop := context.WithCancel(ctx)
		ended := make(chan error, 1)
		go func() { ended <- guest.ServeIdentity(identifying, l) }()
		defer func() { stop(); <-ended }() //nolint:errcheck // if it failed, the cluster has said so
	}
	return j.ask(ctx, guest, nil, isSigned)
}

// ask asks until an answer will do, and says what it waits for. Who has answered once may
// be away for a while, and so may a member that has heard the question. It returns the last answer.
func (j *joining) ask(ctx context.Context, guest *authority.JoinClient, last *authority.JoinResponse, enough func(*authority.JoinResponse) bool) (*authority.JoinResponse, error) {
	for told := ""; ; {
		answer, err := guest.Join(ctx)
		var refused *authority.RefusedError
		switch {
		case errors.As(err, &refused), err != nil && last == nil && !guest.Sent:
			return last, explainUnreachable(err)
		case err != nil && last == nil:
			last = &authority.JoinResponse{Wait: err.Error()}
			j.host.say("Trying again: %v.", err)
		case err == nil && enough(answer):
			return answer, nil
		case err == nil:
			last = answer
			if last.Wait != told {
				told = last.Wait
				j.host.say("Waiting: %s.", told)
			}
		}
		select {
		case <-time.After(askAgain):
		case <-ctx.Done():
			return last, errors.Join(errors.New(last.Wait), err)
		}
	}
}

// explainUnreachable adds what to do if the host that has invited takes no connection.
func explainUnreachable(err error) error {
	var failed *net.OpError
	if !errors.As(err, &failed) || failed.Op != "dial" || failed.Addr == nil {
		return err
	}
	host, port, _ := net.SplitHostPort(failed.Addr.String())
	return fmt.Errorf("this host cannot reach the cluster: %w\nsee that kvd runs on %s, and open port %s there:\n%s", err, host, port, firewallCommands(port))
}

// votes reports whether this host is a member of the token's cluster, and votes. Then nothing is left to do,
// whatever the cluster has against the token.
func (j *joining) votes(ctx context.Context) bool {
	h := j.host
	trusted, err := h.read(authority.TLSDirectory, authority.MembersCAFile)
	if err != nil || !j.token.MatchesCA(trusted) || !h.serves() {
		return false
	}
	err = h.atMember(ctx, func(ctx context.Context, c *clientv3.Client) error {
		list, err := c.MemberList(ctx)
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(list.Members, func(m *pb.Member) bool { return m.ID == list.Header.GetMemberId() && !m.IsLearner }) {
			return errors.New("it has no vote")
		}
		return nil
	})
	return err == nil
}

// forgetKey removes the host's key if the cluster does not know it, so that a refused host is
// left as it was. made says that the key is new.
func (j *joining) forgetKey(guest *authority.JoinClient, made bool, why error) error {
	h := j.host
	var refused *authority.RefusedError
	switch {
	case !guest.Sent && !made:
		return nil // an earlier run may have been heard
	case guest.Sent && (!errors.As(why, &refused) || refused.Known):
		return nil
	case h.has(authority.TLSDirectory, authority.PeerFile):
		return nil
	}
	return h.files.Root.RemoveAll(authority.TLSDirectory)
}
