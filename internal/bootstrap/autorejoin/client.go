package autorejoin

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"time"

	"kvd/internal/base/parallel"
	"kvd/internal/bootstrap"
	"kvd/internal/pki"
	"kvd/internal/replica/peer"
)

const (
	barrierTimeout = 2 * time.Second  // for a linearizable read on a peer
	probeTimeout   = 2 * time.Second  // for a peer's request back to the asking host
	observeTimeout = 8 * time.Second  // for a peer's state, which includes the two above
	stepTimeout    = 20 * time.Second // for a step, which includes a membership change
)

// request is the message of a member without usable data.
type request struct {
	Self Self `json:"self"`
	// Act asks the peer to decide and perform the next step. Otherwise the peer changes nothing.
	Act    bool   `json:"act,omitempty"`
	Ticket []byte `json:"ticket,omitempty"` // see progress.Ticket
	Key    []byte `json:"key,omitempty"`    // with the built-in CA, the host's public key in DER
}

// response is a peer's response. Decision and the fields after it are set only if the request sets
// Act.
type response struct {
	Peer         Peer              `json:"peer"`
	Instance     string            `json:"instance,omitempty"` // Self.Instance of a peer that has no usable data
	Decision     decision          `json:"decision"`
	Ticket       []byte            `json:"ticket,omitempty"`       // for actionRecord, with the built-in CA
	Certificates *pki.Certificates `json:"certificates,omitempty"` // for actionJoin, with the built-in CA
}

// client sends requests to other members.
type client struct {
	peers      *peer.Client          // used if there is no credential
	credential *pki.RejoinCredential // nil without the built-in CA
	logger     *slog.Logger
}

func (c client) send(ctx context.Context, urls []string, q request) (a response, err error) {
	body, err := json.Marshal(q)
	if err != nil {
		return a, err
	}
	if c.credential != nil {
		body, err = c.credential.Send(ctx, urls, body)
	} else {
		body, err = c.peers.PostRejoin(ctx, urls, body)
	}
	if err != nil {
		return a, err
	}
	err = json.Unmarshal(body, &a)
	return a, err
}

// observe asks all peers concurrently. It passes each response to the enough callback, possibly
// concurrently, and stops waiting for the other peers once the callback returns true.
func (c client) observe(ctx context.Context, seeds []bootstrap.Seed, q request, enough func(Peer) bool) []Peer {
	ctx, cancel := context.WithTimeout(ctx, observeTimeout)
	defer cancel()
	return parallel.Map(seeds, func(seed bootstrap.Seed) Peer {
		p := c.ask(ctx, seed.PeerURLs, q)
		p.Name = seed.Name
		if enough(p) {
			cancel()
		}
		return p
	})
}

// ask returns the state of one peer.
func (c client) ask(ctx context.Context, urls []string, q request) Peer {
	const unsupported = "runs etcd, or does not have auto-rejoin enabled"
	a, err := c.send(ctx, urls, q)
	rejection, rejected := errors.AsType[*pki.RejectedError](err)
	switch {
	case err == nil:
		return a.Peer
	case rejected:
		return Peer{Obstacle: rejection.Reason}
	case !errors.Is(err, errors.ErrUnsupported):
		c.logger.Debug("auto-rejoin: a member did not respond", "peer-urls", urls, "error", err)
		return Peer{}
	case c.credential != nil:
		return Peer{Obstacle: unsupported}
	}
	for _, url := range urls {
		// This is the only peer request that etcd serves with a linearizable read.
		barrier, cancel := context.WithTimeout(ctx, barrierTimeout)
		_, unconfirmed := c.peers.DowngradeEnabled(barrier, url)
		cancel()
		if r, err := c.peers.Report(ctx, url); err == nil {
			return Peer{State: Running, Obstacle: unsupported, Cluster: r.Cluster, Members: r.Members, Confirmed: unconfirmed == nil}
		}
	}
	return Peer{}
}

// canAct reports whether the peer has quorum and can change the membership.
func (p Peer) canAct() bool { return p.Confirmed && p.Obstacle == "" }
