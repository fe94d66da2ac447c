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
	"sync"
	"sync/atomic"
	"time"
	"unicode"

	"kvd/internal/base/clock"
	"kvd/internal/base/pemfile"
	"kvd/internal/config"
	"kvd/internal/doctor/notice"
	"kvd/internal/pki"
	"kvd/internal/replica/bootstrap"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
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
type splitBrainWatch struct {
	cluster  *cluster
	id       member.ClusterID
	reports  *removalReports
	notices  *notice.Board
	config   *config.Config
	tls      func() *tls.Config
	paths    bootstrap.Paths
	lastSeen atomic.Pointer[seenSide] // nil before the first

	// Only run uses the fields below, except for recovery.Time, which does not change.
	recovery bootstrap.Recovery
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
	identity := identityOptions(m.config)
	w := &splitBrainWatch{
		cluster: m.cluster, id: m.opened.Cluster, reports: newRemovalReports(m),
		notices: m.info.notices, config: m.config, tls: m.tls.peers.Client, paths: identity.Paths(),
	}
	var err error
	w.recovery, err = w.paths.ReadRecovery()
	if err == nil && len(w.recovery.Former) > 0 && w.recovery.Certificate == nil && hasManagedCertificates(m.config) {
		err = w.recordCertificates()
	}
	w.warnIfRecordFailed(err)
	return w
}

func (w *splitBrainWatch) recordCertificates() error {
	own, err := w.tls().GetClientCertificate(nil)
	if err != nil {
		return err
	}
	w.recovery.CAs, err = pemfile.Read(w.config.PeerTLS.TrustedCAFile)
	if err != nil {
		return err
	}
	w.recovery.Certificate = own.Certificate
	return w.paths.WriteRecovery(w.recovery)
}

func (w *splitBrainWatch) warnIfRecordFailed(err error) {
	if err != nil {
		w.cluster.logger.Warn("failed to access the record of this member's recovery, so a split brain may go unreported",
			"path", w.paths.Own, "error", err)
	}
}

// run maintains the notice until ctx is canceled.
func (w *splitBrainWatch) run(ctx context.Context) error {
	for range clock.Polls(ctx, sideInterval) {
		reporters := w.reports.current()
		if len(w.recovery.Former) == 0 && len(reporters) == 0 && w.otherSide() == nil {
			w.post(peer.Side{}, nil)
			continue
		}
		own, err := w.ownSide(ctx)
		if err != nil {
			w.post(own, nil) // Without quorum, this side accepts no writes.
			continue
		}
		w.exchangeWithFormer(ctx, own)
		w.exchangeWith(ctx, w.cluster.transport.Client(), own, reporters)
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
	own, err := w.ownSide(ctx)
	if err == nil {
		w.observe(theirs)
	}
	return own, err
}

// ownSide describes this member's cluster, and fails if it has no quorum.
func (w *splitBrainWatch) ownSide(ctx context.Context) (peer.Side, error) {
	if err := w.cluster.confirmQuorum(ctx); err != nil {
		return peer.Side{}, err
	}
	v := w.cluster.replica.View()
	own := peer.Side{Cluster: w.id, Revision: v.Keys.Revision()}
	for _, m := range v.Members.Members() {
		own.Members = append(own.Members, member.Member{ID: m.ID, Name: m.Name})
	}
	return own, nil
}

// observe records a cluster if it is the other side of a split brain, and reports whether it is.
func (w *splitBrainWatch) observe(theirs peer.Side) bool {
	isSameCluster := hasMember(theirs.Members, w.cluster.self) && !w.hasRemovedAny(theirs.Members)
	if theirs.Cluster != w.id || isSameCluster {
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
func (w *splitBrainWatch) otherSide() *peer.Side {
	if s := w.lastSeen.Load(); s != nil && time.Since(s.at) <= reportLifetime {
		return &s.Side
	}
	return nil
}

// exchangeWith exchanges sides with members. It returns those whose addresses now belong to this cluster or to
// an unrelated one.
func (w *splitBrainWatch) exchangeWith(
	ctx context.Context, client *peer.Client, own peer.Side, members []member.Member,
) (gone []member.Member) {
	ctx, cancel := context.WithTimeout(ctx, sideTimeout)
	defer cancel()
	exchange := func(ctx context.Context, url string) (peer.Side, error) { return client.ExchangeSides(ctx, url, own) }
	isGone := make([]bool, len(members))
	var requests sync.WaitGroup
	for i, m := range members {
		requests.Go(func() {
			theirs, err := firstResponse(ctx, m.PeerURLs, exchange)
			if errors.Is(err, peer.ErrRemoved) {
				theirs = peer.Side{Cluster: w.id}
				err = nil
			}
			isGone[i] = err == nil && !w.observe(theirs)
		})
	}
	requests.Wait()
	for i, m := range members {
		if isGone[i] {
			gone = append(gone, m)
		}
	}
	return gone
}

// exchangeWithFormer asks the members that the recovery has removed, and forgets those that cannot return.
func (w *splitBrainWatch) exchangeWithFormer(ctx context.Context, own peer.Side) {
	r := &w.recovery
	if len(r.Former) == 0 {
		return
	}
	before := len(r.Former)
	r.Former = slices.DeleteFunc(r.Former, w.isReplaced)
	own.Survivor = w.cluster.self
	own.Age = peer.RecoveryAge(r.Time)
	for _, m := range r.Former {
		own.Removed = append(own.Removed, m.ID)
	}
	client := peer.NewClient(peerClientOptions(w.config, w.formerTLS()))
	defer client.Close()
	gone := w.exchangeWith(ctx, client, own, r.Former)
	r.Former = slices.DeleteFunc(r.Former, func(m member.Member) bool { return hasMember(gone, m.ID) })
	if len(r.Former) < before {
		w.warnIfRecordFailed(w.paths.WriteRecovery(*r))
	}
}

// isReplaced reports whether a member of this cluster has run at the address of a former member. That
// includes the former member itself, if an interrupted recovery has not removed it.
func (w *splitBrainWatch) isReplaced(former member.Member) bool {
	return slices.ContainsFunc(w.cluster.replica.View().Members.Members(), func(m member.Member) bool {
		return m.ID == former.ID || m.Started() && member.ShareURL(m.PeerURLs, former.PeerURLs)
	})
}

// formerTLS returns the TLS configuration for requests to former members. With the built-in CA, it
// accepts the certificates of removed members, and uses the recorded certificates until they expire.
func (w *splitBrainWatch) formerTLS() func() *tls.Config {
	if len(w.recovery.Certificate) == 0 || !hasManagedCertificates(w.config) {
		return w.tls
	}
	former := w.tls().Clone()
	former.VerifyConnection = nil // The chain and the host name are still verified.
	// The recorded certificate may lack this host's address, and only the former CA could add it.
	former.NextProtos = []string{"http/1.1", listen.MovedProtocol}
	current, keyErr := former.GetClientCertificate(nil)
	leaf, err := x509.ParseCertificate(w.recovery.Certificate[0])
	if cmp.Or(keyErr, err) == nil && time.Now().Before(leaf.NotAfter) {
		recorded := &tls.Certificate{Certificate: w.recovery.Certificate, PrivateKey: current.PrivateKey}
		former.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return recorded, nil }
		former.RootCAs = x509.NewCertPool()
		former.RootCAs.AppendCertsFromPEM(w.recovery.CAs)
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
		w.notices.Clear(notice.SplitBrain)
		return
	}
	// A member that both sides list is on the recovered side, which has removed the others.
	here := own.Members
	there := other.Members
	consequence := ""
	if w.hasRemovedAny(there) {
		there = withoutMembers(there, here)
	} else if here = withoutMembers(here, there); len(here) < len(own.Members) {
		consequence = "; until then, members on this side exit if they restart or lose quorum"
	}
	names := memberNames(here) + "; " + memberNames(there)
	if names == w.posted && time.Since(w.postedAt) < revisionInterval {
		return
	}
	w.posted = names
	w.postedAt = time.Now()
	w.notices.Post(notice.SplitBrain, notice.Blocked, fmt.Sprintf(
		"a recovery has split the cluster: this side has %s, and a separate cluster has %s; "+
			"choose the side whose data you keep, as described under %s%s",
		describeSide(here, own.Revision), describeSide(there, other.Revision), splitBrainGuide, consequence))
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
