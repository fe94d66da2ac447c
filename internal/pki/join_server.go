package pki

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/state/member"
)

const (
	joinTimeout    = 30 * time.Second // for a request and its response
	requestTimeout = 5 * time.Second  // for reading the request
	dialTimeout    = 5 * time.Second  // for connecting to a peer port
	maxJoinConns   = 16               // concurrent connections
)

var errMigrating = errors.New("new hosts cannot join until every existing member has run this command to get its certificates")

// Membership lists the current members and remembers the removed ones.
type Membership interface {
	Members() []member.Member
	Removed(member.ID) bool
}

// Cluster is the access to the cluster that a JoinServer needs.
type Cluster interface {
	ID() member.ClusterID
	// Members returns the members, as confirmed by a quorum.
	Members(ctx context.Context) ([]member.Member, error)
	// Known returns the local membership, which may be stale.
	Known() Membership
	// View returns the local survey, which may be stale, and Confirm returns a current one.
	View() survey.Cluster
	Confirm(ctx context.Context) survey.Cluster
	// LearnerLimit returns the values of replace.Request.MaxLearners and LimitNote.
	LearnerLimit(ctx context.Context, leaving member.ID) (limit int, note string)
	replace.Changer
	// Settings returns the options that a new host inherits, keyed by name.
	Settings() map[string]string
}

// JoinServer serves hosts that have no valid certificate: new hosts with a join token, and members
// that still have the key of an old certificate. On a member without the CA keys, it only reports
// whether a member was removed, and refers hosts to the other members.
type JoinServer struct {
	// Rejoins serves hosts with a RejoinCredential. It may be nil, and must be set before Serve.
	Rejoins RejoinHandler
	// Restored is the value of Preview.Restored. It must be set before Serve.
	Restored bool

	keyring *Keyring
	tokens  *TokenStore
	cluster Cluster
	logger  *slog.Logger
	mu      sync.Mutex  // serializes requests with a token
	restart restartSlot // guarded by mu
}

// NewJoinServer returns a JoinServer that signs with the CA in keyring.
func NewJoinServer(keyring *Keyring, tokens *TokenStore, cluster Cluster, log *slog.Logger) *JoinServer {
	return &JoinServer{keyring: keyring, tokens: tokens, cluster: cluster, logger: log}
}

// Serve handles TLS connections that have negotiated Protocol until ctx is canceled. It closes the
// listener.
func (s *JoinServer) Serve(ctx context.Context, l net.Listener) error {
	return serveConns(ctx, l, maxJoinConns, s.serveConn)
}

// serveConn handles the single request on a connection.
func (s *JoinServer) serveConn(ctx context.Context, conn net.Conn) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { conn.Close() }) // interrupts reads and writes
	defer stop()
	from := conn.RemoteAddr().String()
	var request joinRequest
	err := conn.SetReadDeadline(time.Now().Add(requestTimeout))
	if err == nil {
		err = json.NewDecoder(io.LimitReader(conn, maxRequestBytes)).Decode(&request)
	}
	if err != nil {
		s.logger.Debug("invalid join request", "remote", from, "error", err)
		return
	}
	response, err := s.handle(ctx, &request, conn)
	if rejection := asRejection(err); rejection != nil {
		response = &JoinResponse{Rejected: rejection.Reason, Known: rejection.Known}
		s.logger.Warn("rejected a join request", "remote", from, "name", request.Name, "peer-url", request.PeerURL,
			"reason", rejection.Reason)
	} else if err != nil {
		response = &JoinResponse{Wait: err.Error()}
		s.logger.Warn("postponed a join request", "remote", from, "name", request.Name, "error", err)
	}
	if err := json.NewEncoder(conn).Encode(response); err != nil {
		s.logger.Debug("failed to send the join response", "remote", from, "error", err)
	}
}

// handle performs the next step of a host's join. It makes all checks that can reject the request
// before it changes anything.
func (s *JoinServer) handle(ctx context.Context, request *joinRequest, conn net.Conn) (*JoinResponse, error) {
	if request.IsRemoved != 0 {
		hasKeys := request.HasKeys != nil && s.keyring.has(*request.HasKeys)
		return &JoinResponse{Removed: s.cluster.Known().Removed(request.IsRemoved), HasKeys: hasKeys}, nil
	}
	if request.Rejoin != nil {
		return s.handleRejoin(ctx, request.Rejoin, conn)
	}
	host, err := request.parse(conn)
	if err != nil {
		return nil, err
	}
	a := s.keyring.CA()
	switch {
	case request.Secret == nil && s.cluster.Known().Removed(host.memberID):
		return nil, errRemoved(host.memberID)
	case request.Secret == nil && (a == nil || a.External()):
		return &JoinResponse{Wait: "this host does not have the CA keys", Cluster: s.referral(host)}, nil
	case request.Secret == nil:
		return s.reissueByKey(ctx, a, host)
	case a == nil:
		return nil, rejected("the host that created the token no longer has the CA keys; " +
			"create a new token with kvctl cluster invite")
	}
	return s.handleToken(ctx, a, [secretBytes]byte(request.Secret), host)
}

// handleToken handles a request that carries a join token.
func (s *JoinServer) handleToken(ctx context.Context, a *CA, secret [secretBytes]byte, host *joiningHost) (_ *JoinResponse, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	record, err := s.tokens.find(secret)
	if err != nil {
		return nil, err
	}
	k := a.current()
	now := a.now()
	earlier := record.host(host.Key)
	defer func() {
		if rejection := asRejection(err); rejection != nil {
			rejection.Known = earlier != nil
		}
	}()
	if err := host.checkClock(now); err != nil {
		return nil, err
	}
	if earlier == nil && !host.provesMembership(k) {
		if err := record.checkUsable(now, s.cluster.Known()); err != nil {
			return nil, err
		}
	}
	switch {
	case host.preview:
		return &JoinResponse{Preview: s.preview(ctx, k, record, host, now)}, nil
	case host.memberID != 0 && !a.External():
		return s.reissueByToken(ctx, a, record, host)
	case host.dryRun:
		_, err := host.findMember(s.cluster.Known().Members(), earlier)
		return &JoinResponse{}, err
	case k.step == Migrating:
		return nil, errMigrating
	}
	existing, all, err := s.findOrAddMember(ctx, record, host, now)
	if err != nil {
		return nil, err
	}
	if err := s.tokens.recordUse(record.ID(), host.JoinedHost.withMember(existing.ID)); err != nil {
		return nil, err
	}
	return s.issue(a, host, existing, all, 0)
}

// issue issues the certificates for a member's host and reports the progress of its join. A
// validity of 0 selects the policy's validity period.
func (s *JoinServer) issue(
	a *CA, host *joiningHost, existing *member.Member, all []member.Member, validity time.Duration,
) (_ *JoinResponse, err error) {
	k := a.current()
	response := &JoinResponse{
		Member:    existing.ID,
		ClusterID: s.cluster.ID(),
		Cluster:   PeersOf(all, existing.ID, host.Name),
		IsVoter:   existing.Started() && !existing.Learner,
		Settings:  s.cluster.Settings(),
		SendsKeys: k.shared() && k.signerPolicy == Several && !a.External(),
	}
	switch {
	case !existing.Started():
		response.Wait = "the member has not started"
	case existing.Learner:
		response.Wait = "the member is a learner until it has received all data"
	}
	id := Identity{ID: existing.ID, Name: host.Name, Hosts: host.hosts(), validity: validity}
	if isAt(*existing, host.URL) {
		id.Hosts = append(HostsOf(*existing), id.Hosts...)
	}
	response.Certificates, err = a.SignMember(host.key, id)
	return response, err
}

// findOrAddMember returns the host's member, and all members. If the host is new, it first adds the
// host as a learner, in place of the member that the host has asked to replace.
func (s *JoinServer) findOrAddMember(
	ctx context.Context, record *TokenRecord, host *joiningHost, now time.Time,
) (*member.Member, []member.Member, error) {
	all, err := s.cluster.Members(ctx)
	if err != nil {
		return nil, nil, err
	}
	old := host.replacedMember(all, nil)
	if old == nil || old.ID != host.replaces {
		old = &member.Member{}
		if existing, err := host.findMember(all, record.host(host.Key)); err != nil || existing != nil {
			return existing, all, err
		}
	}
	if err := s.admit(ctx, record, host, *old, now); err != nil {
		return nil, nil, err
	}
	all, err = s.cluster.Members(ctx)
	if err != nil {
		return nil, nil, err
	}
	existing, err := host.findMember(all, &host.JoinedHost)
	if err != nil || existing == nil {
		return nil, nil, errors.Join(errors.New("the host was removed from the cluster while it was joining"), err)
	}
	return existing, all, nil
}
