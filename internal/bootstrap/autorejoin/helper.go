package autorejoin

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"kvd/internal/base/parallel"
	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/health"
	"kvd/internal/pki"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// Cluster is a running member's access to its cluster. It must be safe for concurrent use.
type Cluster interface {
	// View returns the member's local survey, and Confirm returns a current one.
	View() survey.Cluster
	Confirm(ctx context.Context) survey.Cluster
	// HasHadElection reports whether the member's Raft state shows that an election has begun.
	HasHadElection() bool
	// LearnerLimit returns the values of replace.Request.MaxLearners and LimitNote.
	LearnerLimit(ctx context.Context, leaving member.ID) (limit int, note string)
	replace.Changer
}

// Helper is the part of auto-rejoin that runs on a member with data. It changes the membership on
// behalf of members that have no data, and its Run method prepares for the loss of this member's
// own data.
type Helper struct {
	*Host
	ID      member.ID
	Cluster Cluster
	Peers   *peer.Client
	Ready   func() bool // reports whether the member has joined its cluster since it started

	steps sync.Mutex // serializes steps, because Raft drops concurrent membership changes

	mu           sync.Mutex
	waiting      decision  // why another member was last told to wait
	asked        time.Time // when that was
	asker        string    // the name of that member
	namesake     member.ID // the member that was connected under that name then, or 0
	blockedDelay blockedDelay
}

// ServeHTTP serves peer.RejoinPath. Like every request on the peer port, it is trusted: its sender
// could propose the same changes through Raft.
func (h *Helper) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var q request
	if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxRequestBytes)).Decode(&q); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	q.Self.BuiltinCA = false
	reply := h.serve(r.Context(), q, func(*Intent) bool { return true })
	json.NewEncoder(w).Encode(reply) //nolint:errcheck // the requesting member has disconnected
}

// ServeCredential implements pki.RejoinHandler. The host is not trusted. It can replace only the
// member that made its credential, and continue only an Intent that a signer has signed.
func (h *Helper) ServeCredential(ctx context.Context, host *pki.RejoiningHost, body []byte) ([]byte, error) {
	var q request
	if err := json.Unmarshal(body, &q); err != nil {
		return nil, err
	}
	owns := func(i *Intent) bool { return i != nil && (i.Old == host.Member || i.New == host.Member) }
	signed, err := json.Marshal(q.Self.Intent)
	if err != nil {
		return nil, err
	}
	if !owns(q.Self.Intent) || !host.CheckTicket(signed, q.Ticket) {
		q.Self.Intent = nil
	}
	q.Self.Name = host.Name
	q.Self.BuiltinCA = true
	if c := h.Cluster.View(); q.Self.Intent == nil && slices.Contains(c.Removed, host.Member) {
		// A removal is final, so it needs no barrier. The host learns nothing else.
		return json.Marshal(response{Peer: Peer{State: Running, Cluster: c.ID, Confirmed: true}})
	}
	a := h.serve(ctx, q, func(i *Intent) bool {
		continuesSigned := q.Self.Intent != nil && i.Old == 0 && i.New == q.Self.Intent.New
		return owns(i) || continuesSigned
	})
	switch a.Decision.Action {
	case actionRecord:
		signed, err = json.Marshal(a.Decision.Intent)
		if err == nil {
			a.Ticket, err = host.Ticket(signed)
		}
	case actionJoin:
		a.Certificates, err = host.Issue(a.Decision.Intent.New, q.Key)
	default:
	}
	if err != nil {
		return nil, err
	}
	return json.Marshal(a)
}

// serve responds to a request. It runs decide again with this member's view of the cluster, and
// performs a step only if the permitted callback accepts the step's Intent.
func (h *Helper) serve(ctx context.Context, q request, permitted func(*Intent) bool) response {
	if q.Act {
		h.steps.Lock()
		defer h.steps.Unlock()
		q.Self.Running = false
	}
	p := h.observe(ctx, q.Self)
	d := decide(observation{Self: q.Self, Peers: []Peer{p}, Now: time.Now(), Interval: h.Interval})
	switch {
	case d.Intent == nil:
	case !permitted(d.Intent):
		d = blockedf("this host's credential belongs to another member; " +
			"run 'echo TOKEN | kvd cluster join -' with a token from 'kvctl cluster invite'")
	case q.Act && d.Action != actionRecord:
		if err := h.perform(ctx, d, q.Self.Name); err != nil {
			d = waitf("%s has failed to %v; retrying", p.Name, err)
		}
	}
	switch asking, _ := q.Self.at(p); {
	case q.Self.Running, q.Self.Name == "": // A request without a name is a probe.
	case ctx.Err() != nil: // The host has stopped waiting, which has cut the observation short.
	case p.Confirmed:
		h.remember(q.Self.Name, d, p)
	case asking.HasRun():
		h.remember(q.Self.Name, waitf("it waits until the other members have a quorum without it"), p)
	}
	if !q.Act {
		return response{Peer: p}
	}
	return response{Peer: p, Decision: d}
}

// observe returns this member's state, confirmed by a quorum if that is possible.
func (h *Helper) observe(ctx context.Context, asking Self) Peer {
	c := h.Cluster.View()
	if c.Leader != 0 { // Members that bootstrap must not wait for each other's timeouts.
		c = h.Cluster.Confirm(ctx)
	}
	p := peerOf(c)
	p.Name = h.Member.Name
	p.Elections = h.Cluster.HasHadElection()
	if !p.Confirmed {
		return p
	}
	leaving, _ := asking.at(p)
	p.MaxLearners, p.LimitNote = h.Cluster.LearnerLimit(ctx, leaving.ID)
	if urls := asking.registeredURLs(p); !asking.Running && len(urls) > 0 {
		p.Elsewhere = !h.isAtURLs(ctx, asking, urls)
	}
	return p
}

// isAtURLs reports whether the asking process is the one at a member's peer URLs.
func (h *Helper) isAtURLs(ctx context.Context, asking Self, urls []string) bool {
	if asking.BuiltinCA { // The host has no certificate to listen with. The signer has checked its source address.
		return member.ShareURL(asking.Advertised, urls)
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	// A URL that does not respond must not use up the time of the others.
	found := parallel.Filter(urls, func(url string) bool {
		a, err := client{peers: h.Peers}.send(ctx, []string{url}, request{})
		isAsker := err == nil && a.Instance != "" && a.Instance == asking.Instance
		if isAsker {
			cancel()
		}
		return isAsker
	})
	return len(found) > 0
}

// perform makes the changes of a decision, for the host with the given name.
func (h *Helper) perform(ctx context.Context, d decision, name string) error {
	i := d.Intent
	return replace.Execute(ctx, h.Cluster, d.Steps, func(s replace.Step) {
		switch s.Kind {
		case replace.Remove:
			h.Notices.Post(health.AutoRejoin, health.Acted, fmt.Sprintf("removed member %s (%s), "+
				"which has no usable data and is rejoining", i.Old, name))
		case replace.Add:
			h.Notices.Post(health.AutoRejoin, health.Acted, fmt.Sprintf("%s had no usable data, "+
				"so its member %s was replaced with member %s", name, i.Old, i.New))
		default:
		}
	})
}

// remember stores the reason why another member is waiting. That member serves no clients, so this
// member reports the reason on its behalf.
func (h *Helper) remember(name string, d decision, p Peer) {
	h.mu.Lock()
	defer h.mu.Unlock()
	d = h.blockedDelay.apply(d, time.Now())
	switch {
	case d.Reason != "":
		d.Reason = fmt.Sprintf("%s has no usable data, and reports: %s", name, d.Reason)
		h.waiting = d
		h.asked = time.Now()
		h.asker = name
		h.namesake = p.connectedAs(name)
	case d.Action != actionRecord && d.Action != actionAdd: // After those, the member may wait for the same reason again.
		h.waiting = decision{}
	}
}
