package daemon

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"
	"unicode"

	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/base/pemfile"
	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/health"
	"kvd/internal/pki"
	"kvd/internal/replica/maintenance"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
	"kvd/internal/transport/listen"
)

const (
	// sideInterval is how often splitBrainWatch asks, and sideTimeout limits each request.
	sideInterval = 2 * time.Second
	sideTimeout  = 3 * time.Second
	// revisionInterval is how often the notice is updated if only the revisions have changed.
	revisionInterval = time.Minute

	splitBrainGuide = `"Split brain" in the disaster recovery guide`
)

// splitBrainWatch reports a split brain that a recovery has caused. It only reports.
//
// A member that has quorum exchanges its peer.Side with the members that may have another: those that
// its recovery has removed, and those that report it as removed. One exchange informs both sides, so
// the report needs no state on the side that was not recovered.
//
// The same exchanges tell a successor which of the earlier members have writes that it lacks.
type splitBrainWatch struct {
	cluster  *cluster
	id       member.ClusterID
	log      *wal.Log
	reports  *removalReports
	former   *formerMembers
	notices  *health.Board
	config   *config.Config
	tls      func() *tls.Config
	lastSeen atomic.Pointer[seenSide] // nil before the first

	activeSince func(member.ID) time.Time // see peer.Transport.ActiveSince

	// Only run uses the fields below.
	posted   string // the members that the notice names; "" without a notice
	postedAt time.Time
}

// seenSide is the other side, and the time at which it was seen.
type seenSide struct {
	peer.Side
	at time.Time
}

// newSplitBrainWatch reads the record of the member's recovery. At the first start after a recovery, which
// precedes the creation of a new CA, it adds the member's certificates to the record.
func newSplitBrainWatch(m *memberRole) *splitBrainWatch {
	members := func() member.View { return m.replica.View().Members }
	w := &splitBrainWatch{
		cluster: m.cluster, id: m.opened.Cluster, log: m.opened.Log, reports: newRemovalReports(m, m.config.Paths()),
		former:  &formerMembers{cluster: m.opened.Cluster, members: members, paths: m.config.Paths(), logger: m.logger},
		notices: m.info.notices, config: m.config, tls: m.tls.peers.Client,
		activeSince: m.transport.ActiveSince,
	}
	w.former.load()
	if r := w.former.record.Load(); len(r.Former) > 0 && r.Certificate == nil && hasManagedCertificates(m.config) {
		w.former.warnIfFailed(w.recordCertificates())
	}
	return w
}

func (w *splitBrainWatch) recordCertificates() error {
	own, err := w.tls().GetClientCertificate(nil)
	if err != nil {
		return err
	}
	trusted, err := pemfile.Read(w.config.PeerTLS.TrustedCAFile)
	if err != nil {
		return err
	}
	w.former.change(func(r *bootstrap.Recovery) bool {
		r.Certificate = own.Certificate
		r.CAs = trusted
		return true
	})
	return nil
}

// run maintains the notice until ctx is canceled.
func (w *splitBrainWatch) run(ctx context.Context) error {
	for range clock.Polls(ctx, sideInterval) {
		reporters := w.reports.current()
		if len(w.former.record.Load().Former) == 0 && len(reporters) == 0 && w.otherSide() == nil {
			w.post(peer.Side{}, nil)
			continue
		}
		own, err := w.ownSide(ctx)
		if err != nil {
			w.post(own, nil) // Without quorum, this side accepts no writes.
			continue
		}
		w.exchangeWithFormer(ctx, own)
		if len(reporters) > 0 {
			own.Sender = w.describeSelf()
			w.exchangeWith(ctx, w.cluster.transport.Client(), own, reporters)
		}
		other := w.otherSide()
		if other == nil && len(reporters) > 0 {
			other = &peer.Side{Members: reporters}
		}
		w.post(own, other)
	}
	return nil
}

// exchange implements peer.Handlers.Side.
func (w *splitBrainWatch) exchange(ctx context.Context, theirs peer.Side) (peer.Side, error) {
	w.former.compare(theirs.Sender)
	own, err := w.ownSide(ctx)
	if err == nil {
		w.observe(theirs)
	}
	own.Sender = w.describeSelf()
	return own, err
}

// describeSelf describes this member and its data to a successor.
func (w *splitBrainWatch) describeSelf() *peer.Sender {
	return &peer.Sender{
		Member: member.Member{ID: w.cluster.self, Name: w.config.Member.Name, PeerURLs: config.URLStrings(w.config.Advertise.Peer)},
		Data:   peer.Extent{Cluster: w.id, Revision: w.cluster.replica.View().Keys.Revision(), Log: lastWrite(w.log)},
	}
}

// reportExit tells the other members how far this member's data reaches, if the member exits because one of them
// is its successor. err is the reason for the exit.
func (w *splitBrainWatch) reportExit(ctx context.Context, err error) {
	removed, isRemoved := errors.AsType[*RemovedError](err)
	if !(isRemoved && len(removed.Reporters) > 0) && !errors.Is(err, maintenance.ErrSuperseded) {
		return
	}
	client := peer.NewClient(peerClientOptions(w.config, w.tls))
	defer client.Close()
	others := withoutMembers(w.cluster.replica.View().Members.Members(), []member.Member{{ID: w.cluster.self}})
	w.exchangeWith(ctx, client, peer.Side{Sender: w.describeSelf()}, others)
}

// ownSide describes this member's cluster, and fails if it has no quorum.
func (w *splitBrainWatch) ownSide(ctx context.Context) (peer.Side, error) {
	if err := w.cluster.confirmQuorum(ctx); err != nil {
		return peer.Side{}, err
	}
	v := w.cluster.replica.View()
	own := peer.Side{Cluster: w.id, Revision: v.Keys.Revision(), Predecessors: v.Members.Predecessors()}
	for _, m := range v.Members.Members() {
		own.Members = append(own.Members, member.Member{ID: m.ID, Name: m.Name})
	}
	return own, nil
}

// observe records a cluster if it is the other side of a split brain, and reports whether it is.
func (w *splitBrainWatch) observe(theirs peer.Side) bool {
	isSameCluster := hasMember(theirs.Members, w.cluster.self) && !w.hasRemovedAny(theirs.Members)
	v := w.cluster.replica.View().Members
	// The cluster of a snapshot may be unknown, unless it had a single member.
	mayBeSource := len(v.Predecessors()) > 0 && len(theirs.Members) > 1 && w.hasRemovedAny(theirs.Members)
	isPredecessor := v.Succeeds(theirs.Cluster) || mayBeSource
	isSuccessor := slices.Contains(theirs.Predecessors, w.id)
	if theirs.Cluster != w.id && !isPredecessor && !isSuccessor || isSameCluster {
		return false
	}
	w.lastSeen.Store(&seenSide{theirs, time.Now()})
	return true
}

func (w *splitBrainWatch) hasRemovedAny(members []member.Member) bool {
	v := w.cluster.replica.View().Members
	return slices.ContainsFunc(members, func(m member.Member) bool { return v.Removed(m.ID) })
}

// otherSide returns the other side, or nil if there is no recent sign of one.
//
// A connected peer is on this side. Its request omits this member if it was sent to a former member's address just
// before this member joined there.
func (w *splitBrainWatch) otherSide() *peer.Side {
	s := w.lastSeen.Load()
	if s == nil || time.Since(s.at) > reportLifetime || !w.activeSince(s.Survivor).IsZero() {
		return nil
	}
	return &s.Side
}

// exchangeWith exchanges sides with members. It returns those whose addresses now belong to this cluster or to
// an unrelated one.
func (w *splitBrainWatch) exchangeWith(
	ctx context.Context, client *peer.Client, own peer.Side, members []member.Member,
) (gone []member.Member) {
	ctx, cancel := context.WithTimeout(ctx, sideTimeout)
	defer cancel()
	exchange := func(ctx context.Context, url string) (peer.Side, error) {
		theirs, err := client.ExchangeSides(ctx, url, own)
		if own.Survivor != 0 {
			w.former.compare(theirs.Sender)
			if errors.As(err, new(x509.UnknownAuthorityError)) {
				w.former.noteUntrusted(url)
			}
		}
		return theirs, err
	}
	return parallel.Filter(members, func(m member.Member) bool {
		theirs, err := firstResponse(ctx, m.PeerURLs, exchange)
		if errors.Is(err, peer.ErrRemoved) {
			theirs = peer.Side{Cluster: w.id}
			err = nil
		}
		return err == nil && !w.observe(theirs)
	})
}

// exchangeWithFormer asks the members that the recovery has removed, and forgets those that cannot return.
func (w *splitBrainWatch) exchangeWithFormer(ctx context.Context, own peer.Side) {
	w.former.forget(nil)
	r := w.former.record.Load()
	if len(r.Former) == 0 {
		return
	}
	own.Survivor = w.cluster.self
	own.Age = peer.RecoveryAge(r.Time)
	for _, m := range r.Former {
		own.Removed = append(own.Removed, m.ID)
	}
	client := peer.NewClient(peerClientOptions(w.config, w.formerTLS(r)))
	defer client.Close()
	w.former.forget(w.exchangeWith(ctx, client, own, r.Members()))
}

// formerTLS returns the TLS configuration for requests to former members. With the built-in CA, it
// accepts the certificates of removed members, and uses the recorded certificates until they expire.
func (w *splitBrainWatch) formerTLS(r *bootstrap.Recovery) func() *tls.Config {
	if len(r.Certificate) == 0 || !hasManagedCertificates(w.config) {
		return w.tls
	}
	former := w.tls().Clone()
	former.VerifyConnection = nil // The chain and the host name are still verified.
	// The recorded certificate may lack this host's address, and only the former CA could add it.
	former.NextProtos = []string{"http/1.1", listen.MovedProtocol}
	current, keyErr := former.GetClientCertificate(nil)
	leaf, err := x509.ParseCertificate(r.Certificate[0])
	if cmp.Or(keyErr, err) == nil && time.Now().Before(leaf.NotAfter) {
		recorded := &tls.Certificate{Certificate: r.Certificate, PrivateKey: current.PrivateKey}
		former.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return recorded, nil }
		former.RootCAs = x509.NewCertPool()
		former.RootCAs.AppendCertsFromPEM(r.CAs)
	}
	return func() *tls.Config { return former }
}

// movedPath implements listen.Options.MovedPath. During a migration, the port also trusts an external CA. Its
// certificates name no member, so any host that has one could report a removal in any member's name.
func movedPath(cert *x509.Certificate) string {
	if pki.MemberOf(cert) == 0 {
		return ""
	}
	return peer.SidePath
}

// post updates the notice, or clears it if other is nil.
func (w *splitBrainWatch) post(own peer.Side, other *peer.Side) {
	if other == nil {
		w.posted = ""
		w.notices.Clear(health.SplitBrain)
		return
	}
	// A member that both sides list is on the recovered side, which has removed the others.
	here := own.Members
	there := other.Members
	if w.hasRemovedAny(there) {
		there = withoutMembers(there, here)
	} else {
		here = withoutMembers(here, there)
	}
	names := memberNames(here) + "; " + memberNames(there)
	if names == w.posted && time.Since(w.postedAt) < revisionInterval {
		return
	}
	w.posted = names
	w.postedAt = time.Now()
	w.notices.Post(health.SplitBrain, health.Blocked, fmt.Sprintf(
		"a recovery has split the cluster: this side has %s, and a separate cluster has %s; "+
			"choose the side whose data you keep, as described under %s",
		describeSide(here, own.Revision), describeSide(there, other.Revision), splitBrainGuide))
}

func withoutMembers(members, others []member.Member) []member.Member {
	return slices.DeleteFunc(slices.Clone(members), func(m member.Member) bool { return hasMember(others, m.ID) })
}

func describeSide(members []member.Member, revision int64) string {
	names := cmp.Or(memberNames(members), "unknown members")
	if revision == 0 {
		return names + " (revision unknown)"
	}
	return fmt.Sprintf("%s (revision %d)", names, revision)
}

// memberNames lists members for a message. The names may come from another cluster, so it limits
// their length and drops control characters.
func memberNames(members []member.Member) string {
	var names []string
	for _, m := range members {
		printable := strings.FieldsFunc(m.Name, unicode.IsControl)
		names = append(names, cmp.Or(strings.Join(printable, ""), m.ID.String()))
	}
	slices.Sort(names)
	return fmt.Sprintf("%.500s", strings.Join(names, ", "))
}
