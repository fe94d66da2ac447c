package authority

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"kvd/internal/member"
)

const (
	joinTimeout    = 30 * time.Second // for a question and its answer
	requestTimeout = 5 * time.Second  // for the question alone
	dialTimeout    = 5 * time.Second  // for connecting to a host that wants to join
	maxJoinConns   = 16               // at once
)

// Membership is who is in the cluster, and who was.
type Membership interface {
	Members() []member.Member
	Removed(member.ID) bool
}

// Cluster is what joining does to the cluster.
type Cluster interface {
	// Members returns all members as the cluster's majority knows them.
	Members(ctx context.Context) ([]member.Member, error)
	// Known returns them as this member knows them, which may be from long ago.
	Known() Membership
	AddLearner(ctx context.Context, peerURL string) error
	// Settings returns the options that are to be the same on all members, by their names.
	Settings() map[string]string
}

// JoinServer answers hosts that have no good certificate: those with a token, and members that have the key
// of an old one. Without the authority's keys it only tells who was removed.
type JoinServer struct {
	keyring *Keyring
	tokens  *TokenStore
	cluster Cluster
	log     *slog.Logger
	mu      sync.Mutex  // hosts with a token come in one after the other
	restart restartSlot // under entering
}

// NewJoinServer makes the door of a host.
func NewJoinServer(keyring *Keyring, invitations *TokenStore, cluster Cluster, log *slog.Logger) *JoinServer {
	return &JoinServer{keyring: keyring, tokens: invitations, cluster: cluster, log: log}
}

// Serve answers on connections that have spoken TLS and offered Protocol, until ctx ends.
// It closes the listener.
func (d *JoinServer) Serve(ctx context.Context, l net.Listener) error {
	stop := context.AfterFunc(ctx, func() { l.Close() }) // the accept that fails now reports it
	defer stop()
	var running sync.WaitGroup
	defer running.Wait()
	room := make(chan struct{}, maxJoinConns)
	for {
		conn, err := l.Accept()
		if err != nil {
			if ctx.Err() != nil || errors.Is(err, net.ErrClosed) {
				return nil
			}
			return err
		}
		room <- struct{}{}
		running.Go(func() {
			defer func() { <-room }()
			d.serveConn(ctx, conn)
		})
	}
}

// serveConn answers one question.
func (d *JoinServer) serveConn(ctx context.Context, conn net.Conn) {
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { conn.Close() }) // what is under way fails, and ends
	defer stop()
	from := conn.RemoteAddr().String()
	var q joinRequest
	err := conn.SetReadDeadline(time.Now().Add(requestTimeout))
	if err == nil {
		err = json.NewDecoder(io.LimitReader(conn, maxRequestBytes)).Decode(&q)
	}
	if err != nil {
		d.log.Debug("a host said something else than that it wants to join", "remote", from, "error", err)
		return
	}
	answer, err := d.handle(ctx, &q, conn)
	if told := asRefusal(err); told != nil {
		answer = &JoinResponse{Refused: told.Reason, Known: told.Known}
		d.log.Warn("a host was not let in", "remote", from, "name", q.Name, "peer-url", q.PeerURL, "reason", told.Reason)
	} else if err != nil {
		answer = &JoinResponse{Wait: err.Error()}
		d.log.Warn("a host cannot join at the moment", "remote", from, "name", q.Name, "error", err)
	}
	if err := json.NewEncoder(conn).Encode(answer); err != nil {
		d.log.Debug("a host that joins was not answered", "remote", from, "error", err)
	}
}

// handle does what is next for a host. What refuses it comes before anything is changed.
func (d *JoinServer) handle(ctx context.Context, q *joinRequest, conn net.Conn) (*JoinResponse, error) {
	if q.IsRemoved != 0 {
		return &JoinResponse{Removed: d.cluster.Known().Removed(q.IsRemoved)}, nil
	}
	who, err := q.parse(conn)
	if err != nil {
		return nil, err
	}
	a := d.keyring.Authority()
	switch {
	case q.Secret == nil && d.cluster.Known().Removed(who.memberID):
		return nil, errRemoved(who.memberID)
	case q.Secret == nil && (a == nil || a.External()):
		return &JoinResponse{Wait: "this host does not hold the cluster's authority"}, nil
	case q.Secret == nil:
		return d.reissueByKey(ctx, a, who)
	case a == nil:
		return nil, refused("the host of the token does not hold the cluster's authority any more; get a new token: kvctl cluster invite")
	}
	return d.handleToken(ctx, a, [secretBytes]byte(q.Secret), who)
}

// handleToken answers a host that has a token.
func (d *JoinServer) handleToken(ctx context.Context, a *Authority, secret [secretBytes]byte, who *joiningHost) (_ *JoinResponse, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	invitation, err := d.tokens.find(secret)
	if err != nil {
		return nil, err
	}
	k, now, earlier := a.current(), a.now(), invitation.host(who.Key)
	defer func() {
		if told := asRefusal(err); told != nil {
			told.Known = earlier != nil
		}
	}()
	if err := who.checkClock(now); err != nil {
		return nil, err
	}
	if earlier == nil && !who.provesMembership(k) {
		if err := invitation.checkUsable(now, d.cluster.Known()); err != nil {
			return nil, err
		}
	}
	switch {
	case who.memberID != 0 && !a.External():
		return d.reissueByToken(ctx, a, invitation, who)
	case who.dryRun:
		_, err := who.findMember(d.cluster.Known().Members(), earlier)
		return &JoinResponse{}, err
	case k.step == Migrating:
		return nil, errors.New("the cluster's members take their certificates first, each by this command")
	}
	is, all, err := d.findOrAddMember(ctx, invitation, who, now)
	if err != nil {
		return nil, err
	}
	if err := d.tokens.recordUse(invitation.ID(), who.JoinedHost.withMember(is.ID)); err != nil {
		return nil, err
	}
	return d.issue(a, who, is, all, 0)
}

// issue signs for a host that is a member, and tells how far that is. life is as in Identity.
func (d *JoinServer) issue(a *Authority, who *joiningHost, is *member.Member, all []member.Member, life time.Duration) (_ *JoinResponse, err error) {
	answer := &JoinResponse{Member: is.ID, Cluster: peersOf(all, is.ID, who.Name), Votes: is.Started() && !is.Learner, Settings: d.cluster.Settings()}
	switch {
	case !is.Started():
		answer.Wait = "the member has not started"
	case is.Learner:
		answer.Wait = "the member has no vote before it has all data"
	}
	id := Identity{ID: is.ID, Name: who.Name, Hosts: who.hosts(), validity: life}
	if isAt(*is, who.URL) {
		id.Hosts = append(HostsOf(*is), id.Hosts...)
	}
	answer.Certificates, err = a.SignMember(who.key, id)
	return answer, err
}

// findOrAddMember returns the member that a host is, which is added if it is new, and all members.
func (d *JoinServer) findOrAddMember(ctx context.Context, i *TokenRecord, who *joiningHost, now time.Time) (*member.Member, []member.Member, error) {
	all, err := d.cluster.Members(ctx)
	if err != nil {
		return nil, nil, err
	}
	earlier := i.host(who.Key)
	is, err := who.findMember(all, earlier)
	if err != nil || is != nil {
		return is, all, err
	}
	if all, err = d.addLearner(ctx, all, i, who, now); err != nil {
		return nil, nil, err
	}
	if is, err = who.findMember(all, &who.JoinedHost); err != nil || is == nil {
		return nil, nil, errors.Join(errors.New("the host has been removed from the cluster at this moment"), err)
	}
	return is, all, nil
}

// addLearner adds a new host to the cluster. It is written down first, so that it may ask again.
func (d *JoinServer) addLearner(ctx context.Context, all []member.Member, i *TokenRecord, who *joiningHost, now time.Time) ([]member.Member, error) {
	if earlier := i.host(who.Key); earlier != nil {
		if earlier.Member != 0 {
			return nil, errRemoved(earlier.Member)
		}
		if !now.Before(i.Expires) {
			return nil, i.errExpired()
		}
	}
	if err := who.checkReachable(ctx); err != nil {
		return nil, err
	}
	if err := d.tokens.recordUse(i.ID(), who.JoinedHost); err != nil {
		return nil, err
	}
	if err := d.cluster.AddLearner(ctx, who.URL); err != nil {
		if at := slices.IndexFunc(all, func(m member.Member) bool { return m.Learner }); at >= 0 {
			return nil, fmt.Errorf("another host joins at this moment, %s (if it never will: kvctl member remove %s): %w", strings.Join(all[at].PeerURLs, ","), all[at].ID, err)
		}
		return nil, err
	}
	d.log.Info("a host joins the cluster", "name", who.Name, "peer-url", who.URL, "invitation", i.ID())
	return d.cluster.Members(ctx)
}
