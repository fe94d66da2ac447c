package peer

import (
	"cmp"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/internal/state/member"
)

// SidePath is where two members that may be on different sides of a split brain exchange their Side.
const SidePath = "/kvd/side"

// Side describes a cluster that has quorum. A member without quorum sets only Sender.
type Side struct {
	Cluster  member.ClusterID `json:"cluster"`
	Members  []member.Member  `json:"members"`  // only IDs and names are sent
	Revision int64            `json:"revision"` // 0 if unknown

	// A recovered member adds its own ID, its RecoveryAge, and the members that the recovery has removed.
	Survivor member.ID   `json:"survivor,omitempty"`
	Age      string      `json:"recovery-age,omitempty"`
	Removed  []member.ID `json:"removed,omitempty"`
	// It also adds the clusters that a restore has replaced. An unrelated cluster can have a member with a removed ID.
	Predecessors []member.ClusterID `json:"predecessors,omitempty"`

	// Sender lets a successor tell whether an earlier member has writes that the successor lacks. It may be nil.
	Sender *Sender `json:"sender,omitempty"`
}

// Sender describes a member and its data.
type Sender struct {
	Member member.Member `json:"member"`
	Data   Extent        `json:"data"` // Its Log is the last write in the member's WAL.
}

// Extent says how far some data reaches into the history of a cluster. A zero field is unknown.
type Extent struct {
	Cluster  member.ClusterID `json:"cluster,omitempty"`
	Revision int64            `json:"revision,omitempty"`
	Log      LogEnd           `json:"log,omitzero"`
}

// Exceeds reports whether e has writes that kept lacks. Revisions only rise from a cluster to its successor, but
// miss the entries that are not applied yet. Log positions cover those, but only within one cluster.
func (e Extent) Exceeds(kept Extent) bool {
	isSameLog := kept.Log != LogEnd{} && (kept.Cluster == 0 || kept.Cluster == e.Cluster)
	if isSameLog && e.Log == kept.Log { // The revision may have risen only because that write has been applied since.
		return false
	}
	return kept.Revision != 0 && e.Revision > kept.Revision || isSameLog && e.Log.Compare(kept.Log) > 0
}

// headerRecovered holds the RecoveryAge in the responses of a recovered member.
const headerRecovered = "X-Kvd-Recovery-Age"

// RecoveryAge encodes the time of a recovery as a duration, so that the hosts' clocks need not agree. It returns "" if
// the time is unknown.
func RecoveryAge(recovered time.Time) string {
	if recovered.IsZero() {
		return ""
	}
	return fmt.Sprintf("%dms", time.Since(recovered).Milliseconds())
}

// recoveryTime is the inverse of RecoveryAge. A negative age shows that the sender's clock has been set back.
func recoveryTime(age string) time.Time {
	d, err := time.ParseDuration(age)
	if err != nil || d < 0 {
		return time.Time{}
	}
	return time.Now().Add(-d)
}

// WithRecoveryAge wraps the handler of the peer port, so that each removal report says when this member was recovered.
func WithRecoveryAge(recovered time.Time, next http.Handler) http.Handler {
	if recovered.IsZero() {
		return next
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set(headerRecovered, RecoveryAge(recovered))
		next.ServeHTTP(w, r)
	})
}

// serveSide responds at SidePath. The request also counts as a removal report if it comes from a successor that
// this member cannot dial, because the successor has moved or has a new CA.
func (t *Transport) serveSide(w http.ResponseWriter, r *http.Request) {
	var theirs Side
	text, err := t.queries.readBody(w, r)
	if err != nil || json.Unmarshal(text, &theirs) != nil {
		http.Error(w, "error reading body", http.StatusBadRequest)
		return
	}
	if theirs.Sender != nil && !t.directory.certifies(r.TLS, theirs.Sender.Member.ID) {
		theirs.Sender = nil
	}
	if !t.isRelated(theirs) {
		http.Error(w, ErrMismatch.Error(), http.StatusPreconditionFailed)
		return
	}
	status := http.StatusOK
	own, err := t.queries.Side(r.Context(), theirs)
	if err != nil {
		status = http.StatusServiceUnavailable
	}
	writeJSON(w, status, own)
	if t.isRemovalReport(r, theirs) {
		_ = http.NewResponseController(w).Flush() // This member may exit next. A failure means that the sender has left.
		t.removedBy(theirs.Survivor, recoveryTime(theirs.Age))
	}
}

// isRelated reports whether a side belongs to this member's cluster, to its successor or to its predecessor.
func (t *Transport) isRelated(theirs Side) bool {
	if s := theirs.Sender; s != nil && (s.Data.Cluster == t.options.Cluster || t.self.replaces(s.Data.Cluster, s.Member.ID)) {
		return true
	}
	return theirs.Cluster == t.options.Cluster || slices.Contains(theirs.Predecessors, t.options.Cluster)
}

// isRemovalReport reports whether a side comes from a successor that has removed this member.
func (t *Transport) isRemovalReport(r *http.Request, theirs Side) bool {
	if !slices.Contains(theirs.Removed, t.options.Member) {
		return false
	}
	if theirs.Cluster != t.options.Cluster { // A restored member has a new ID. A removed host may have been stolen.
		return slices.Contains(theirs.Predecessors, t.options.Cluster) && !t.self.removed(t.directory.certified(r.TLS))
	}
	sender := t.recipients.Load().peers[theirs.Survivor]
	isDisconnectedPeer := sender != nil && sender.status.activeSince().IsZero()
	return isDisconnectedPeer && t.directory.certifies(r.TLS, sender.id)
}

// ExchangeSides sends own to the member at url, and returns that member's side. It fails if that
// member has no quorum, but may still return its Sender. It returns ErrRemoved if that member tells only that it has removed this one.
func (c *Client) ExchangeSides(ctx context.Context, url string, own Side) (theirs Side, err error) {
	body, err := json.Marshal(own)
	if err != nil {
		return theirs, err
	}
	response, err := c.request(ctx, http.MethodPost, url, SidePath, nil, body, maxQueryBytes)
	switch {
	case err != nil:
		return theirs, err
	case response.status == http.StatusOK:
		err = json.Unmarshal(response.body, &theirs)
		return theirs, err
	case response.status == http.StatusServiceUnavailable:
		_ = json.Unmarshal(response.body, &theirs) // A proxy or the previous release responds with text.
		return Side{Sender: theirs.Sender}, response.unexpected()
	}
	// The server belongs to another cluster, or runs etcd. Both serve the
	// downgrade status with a linearizable read.
	_, readErr := c.DowngradeEnabled(ctx, url)
	r, err := c.Report(ctx, url)
	return Side{Cluster: r.Cluster, Members: r.Members, Revision: r.History.Applied.Revision}, cmp.Or(err, readErr)
}

// checkSender returns an error if the sender of a POST request may belong to the cluster that this member has
// left in a recovery. That cluster may still list this member, and Raft cannot tell the members that have
// joined it since from those that have joined this cluster while this member was behind.
//
// The sender belongs to this cluster if it lists another member of it, or has removed one. etcd tells only
// the former.
func (t *Transport) checkSender(ctx context.Context, sender member.ID) error {
	if !t.isUnknownAfterRecovery(sender) {
		return nil
	}
	r := t.recipients.Load().remotes[sender]
	own := t.self.view.Load()
	if r == nil || own == nil {
		return errNotMember
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(t.ctx, cancel)()
	url := r.urls.pick()
	theirs, err := t.client.Report(ctx, url)
	if _, isListed := theirs.Member(sender); !isListed {
		r.urls.failed(url)
		return cmp.Or(err, fmt.Errorf("the member at %s does not list the sender", url))
	}
	if member.ShareOther(own.Members(), theirs.Members, t.options.Member) {
		return nil
	}
	status, _ := t.client.MemberStatus(ctx, url) // zero on error
	if slices.ContainsFunc(own.Members(), func(m member.Member) bool {
		return m.ID != t.options.Member && slices.Contains(status.Removed, m.ID)
	}) {
		return nil
	}
	return errors.New("the sender knows no other member of this cluster")
}

// isUnknownAfterRecovery reports whether this member has been recovered, and neither lists the given one nor has removed it.
func (t *Transport) isUnknownAfterRecovery(id member.ID) bool {
	return t.options.Recovered && t.recipients.Load().peers[id] == nil && !t.self.removed(id)
}

// isForAnotherMember reports whether a request names its recipient, and that is not this member.
func (t *Transport) isForAnotherMember(r *http.Request) bool {
	to := r.Header.Get(headerTo)
	return to != "" && to != t.options.Member.String()
}

// RestrictToCluster wraps the handler of the peer port. It restricts kvd's own endpoints to requests between members of
// one cluster, because the two sides of a split brain share their CA and may reuse each other's addresses.
//
// It rejects a request that comes from a web page, or is addressed to another member. On a recovered member, it also
// keeps an unlisted member from changing anything or reading the certificates. That member retries if it belongs to
// this cluster. Only the built-in CA identifies the sender.
func (t *Transport) RestrictToCluster(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		from := t.directory.certified(r.TLS)
		isHarmless := r.Method == http.MethodGet && r.URL.Path != certificatesPath // A signer adopts the revocations there.
		switch {
		case r.Header["Origin"] != nil:
			http.Error(w, "the peer port accepts no requests from web pages", http.StatusForbidden)
		case !strings.HasPrefix(r.URL.Path, "/kvd/") || r.URL.Path == SidePath:
			next.ServeHTTP(w, r)
		case t.isForAnotherMember(r):
			http.Error(w, "member "+t.options.Member.String()+" has this address now", http.StatusPreconditionFailed)
		case !isHarmless && from != 0 && from != t.options.Member && t.isUnknownAfterRecovery(from):
			http.Error(w, errNotMember.Error(), http.StatusPreconditionFailed)
		default:
			next.ServeHTTP(w, r)
		}
	})
}

// firstContact tracks the first attempt to open a stream from a peer. It is safe for concurrent use.
type firstContact struct {
	accepted   atomic.Bool   // the peer's host has accepted a connection
	hasOtherCA atomic.Bool   // its certificate is from a CA that this member does not trust
	finished   chan struct{} // closed when the attempt has ended, and any removal report has been delivered
	finish     func()        // closes finished; idempotent
}

func newFirstContact() *firstContact {
	finished := make(chan struct{})
	return &firstContact{finished: finished, finish: sync.OnceFunc(func() { close(finished) })}
}

func (c *firstContact) connectDone(_, _ string, err error) {
	if err == nil {
		c.accepted.Store(true)
	}
}

func (c *firstContact) dialDone(err error) {
	if errors.As(err, new(x509.UnknownAuthorityError)) {
		c.hasOtherCA.Store(true)
	}
}

// AwaitFirstContact returns when every peer that is up has had the chance to report this member as
// removed. A peer counts as down if it refuses the connection, accepts none within half an election
// timeout, or does not respond within three. A peer with another built-in CA cannot report
// in a response, so the result says whether there may be one.
func (t *Transport) AwaitFirstContact(ctx context.Context) (foundOtherCA bool) {
	connecting, cancel := context.WithTimeout(ctx, t.options.Election/2)
	defer cancel()
	responding, cancel := context.WithTimeout(ctx, 3*t.options.Election)
	defer cancel()
	for _, p := range t.recipients.Load().peers {
		wait := func(limit context.Context) {
			select {
			case <-p.contact.finished:
			case <-p.ctx.Done():
			case <-limit.Done():
			}
		}
		wait(connecting)
		if p.contact.accepted.Load() {
			wait(responding)
		}
		foundOtherCA = foundOtherCA || p.contact.hasOtherCA.Load()
	}
	return foundOtherCA && t.options.MemberOf != nil
}

// HasRemoved reports whether the member with these URLs has applied the removal of id. A kvd member
// makes a membership change durable before it applies it.
func (c *Client) HasRemoved(ctx context.Context, urls []string, id member.ID) (bool, error) {
	return tryURLs(ctx, urls, func(url string) (bool, error) {
		_, members, err := c.Members(ctx, url)
		return err == nil && !slices.ContainsFunc(members, func(m member.Member) bool { return m.ID == id }), err
	})
}
