// Package peer is the transport between members. It carries Raft messages, snapshots and a few
// non-Raft requests, and implements both sides of etcd 3.7's Raft-over-HTTP protocol.
//
// The package does not interpret messages, track the leader or store snapshots. It leaves that to
// Raft and Handlers. DESIGN.md describes the goroutines, and what happens when a queue is full.
package peer

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"log/slog"
	"net"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

// OldestVersion is the oldest version that another member may run. etcd 3.4 panics when it applies
// kvd's log entries, so it must never receive one. This member rejects requests from older members,
// and announces the limit in its own requests, so that older members in turn reject this member's
// requests.
var OldestVersion = member.Version{Major: 3, Minor: 5}

// minClusterVersion is OldestVersion as it appears in a header.
var minClusterVersion = OldestVersion.String()

// versionRemedy is logged when two members reject each other because of their versions.
const versionRemedy = "if the other member runs etcd 3.4 or older, use the offline migration: " +
	"stop etcd on all members before you start kvd"

var (
	// ErrRemoved means that another member reports this one as removed. A removed member is never
	// readmitted.
	ErrRemoved = errors.New("the member has been permanently removed from the cluster")
	// ErrMismatch means that the other member belongs to another cluster.
	ErrMismatch = errors.New("cluster ID mismatch")
	// ErrIncompatible means that the two members' versions are incompatible.
	ErrIncompatible = errors.New("incompatible version")
	// ErrNotReady means that a learner is too far behind to be promoted.
	ErrNotReady = errors.New("can only promote a learner member which is in sync with leader")
	// ErrNotLeader means that the member that received the request is not the leader.
	ErrNotLeader = errors.New("not a primary lessor")
	// ErrBehind means that the member did not apply the committed entries in time.
	ErrBehind = errors.New("waiting for node to catch up its applied index has timed out")
	// ErrTimeout means that the request timed out on the other member.
	ErrTimeout = errors.New("request timed out")
)

// Options configures a transport. A zero field takes the default given in its comment.
type Options struct {
	Member       member.ID          // this member's ID
	Cluster      member.ClusterID   // this member's cluster ID
	TokenDigest  member.ID          // digest of initial-cluster-token; sent to initial members on request
	MaxLearners  int                // max-learners; sent to members that are about to add a learner
	Recovered    bool               // this member has left a cluster in a recovery; see checkSender
	URLs         []string           // this member's advertised peer URLs
	LocalAddress string             // source IP address; by default, the kernel chooses
	TLS          func() *tls.Config // called for each https request; must offer only http/1.1
	// ReviewServer returns an error if the server of an open connection is no longer trusted. If it
	// is nil, open connections are not checked again.
	ReviewServer func(*tls.ConnectionState) error
	// MemberOf returns the member that a verified certificate was issued to, or zero if it does not
	// say. It may be nil.
	MemberOf func(*x509.Certificate) member.ID

	ReadTimeout  time.Duration // a stream that is silent for this long is redialed, and a request fails; default 5 s
	WriteTimeout time.Duration // a stream that blocks a write for this long is bypassed, and a request fails; default 5 s
	Election     time.Duration // election timeout, which extends the dial timeout; default 1 s

	MaxMessageBytes int // maximum size of an incoming message or entry; default 512 MiB
	MaxRemotes      int // maximum addresses kept for members that are not in the membership yet; default 64
}

// Complete fills in the defaults and returns all validation errors.
func (o *Options) Complete() error {
	o.ReadTimeout = cmp.Or(o.ReadTimeout, 5*time.Second)
	o.WriteTimeout = cmp.Or(o.WriteTimeout, 5*time.Second)
	o.Election = cmp.Or(o.Election, time.Second)
	o.MaxMessageBytes = cmp.Or(o.MaxMessageBytes, 512<<20)
	o.MaxRemotes = cmp.Or(o.MaxRemotes, 64)
	var errs []error
	for _, f := range []struct {
		wrong bool
		text  string
	}{
		{o.Member == 0, "the member has no ID"},
		{o.ReadTimeout < 0 || o.WriteTimeout < 0 || o.Election < 0, "a timeout is negative"},
		{o.LocalAddress != "" && net.ParseIP(o.LocalAddress) == nil, "the local address is not an IP address"},
		{o.MaxMessageBytes < 0, "the maximum message size is negative"},
		{o.MaxRemotes < 0, "the maximum number of remotes is negative"},
		{
			o.TLS != nil && slices.ContainsFunc(o.TLS().NextProtos, func(p string) bool { return p != "http/1.1" }),
			"the TLS configuration offers a protocol other than http/1.1",
		},
	} {
		if f.wrong {
			errs = append(errs, errors.New(f.text))
		}
	}
	for _, u := range o.URLs {
		if _, err := parseURL(u); err != nil {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// Raft is the transport's interface to this member's replica. Its methods are called concurrently.
// Only Receive may block.
type Raft interface {
	// Deliver passes on a message from another member, and takes ownership of it.
	Deliver(m *raftpb.Message)
	// Unreachable reports that a message to a member was lost.
	Unreachable(id member.ID)
	// Refused reports that connections to a member's peer port are refused, which indicates that
	// its process has exited.
	Refused(id member.ID)
	// SnapshotSent reports the result of a SendSnapshot.
	SnapshotSent(id member.ID, ok bool)
	// Receive receives a snapshot from another member: the message m and the database image. If it
	// returns nil, the database is on disk and the message has been delivered. It can take a long
	// time.
	Receive(ctx context.Context, m *raftpb.Message, image io.Reader) error
}

// Handlers serves the non-Raft requests of other members. The functions are called concurrently. If
// one is nil, its endpoint returns 404.
//
// The requesting member can recognize these errors: ErrNotLeader, ErrBehind, ErrNotReady,
// member.ErrNotFound, member.ErrNotLearner, lease.ErrNotFound, mvcc.ErrCompacted and
// mvcc.ErrFuture.
type Handlers struct {
	Members   func() []member.Member // sorted by ID
	Versions  func() Versions
	Downgrade func(context.Context) (bool, error) // must use a linearizable read
	HashKV    func(ctx context.Context, rev int64) (member.Hash, error)
	// History returns this member's history, which is sent with every Raft request. Requests from
	// members whose history contradicts it are rejected. It must not block.
	History func() member.History
	// Promote promotes a learner to a voter. Token(ctx) returns the auth token of the client that
	// requested it.
	Promote func(ctx context.Context, id member.ID) ([]member.Member, error)
	// Renew and TimeToLive may wait briefly for committed entries to be applied, and return
	// ErrBehind if that times out.
	Renew        func(ctx context.Context, id lease.ID) (ttl int64, err error)
	TimeToLive   func(ctx context.Context, id lease.ID, keys bool) (*pb.LeaseTimeToLiveResponse, error)
	ObserveLease func(id lease.ID) lease.Observation // must not block
	Restarts     Restarts
	MemberStatus func() MemberStatus
	// Side receives the sender's side of a possible split brain, and returns this member's. It must
	// fail unless a linearizable read succeeds.
	Side func(ctx context.Context, theirs Side) (Side, error)

	// TokensInUse returns the signed record of the tokens in use. It must reveal no token.
	TokensInUse func() []byte
}

// Versions holds the versions that a member reports. Cluster and Storage are empty while they are
// unknown.
type Versions struct{ Server, Cluster, Storage string }

// Dependencies holds what a transport needs from its caller.
type Dependencies struct {
	Logger   *slog.Logger          // nil disables logging
	Registry prometheus.Registerer // nil disables metrics
}
