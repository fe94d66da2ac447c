package peer

import (
	"errors"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/replica/peer/address"
	"kvd/internal/state/member"
)

// Request and response headers, in the canonical form that net/http sends.
const (
	headerFrom       = "X-Server-From"
	headerVersion    = "X-Server-Version"
	headerMinVersion = "X-Min-Cluster-Version"
	headerCluster    = "X-Etcd-Cluster-Id"
	headerTo         = "X-Raft-To"
	headerURLs       = "X-Peerurls"
)

// minorVersion is the part of a version that decides whether two members are compatible.
type minorVersion struct{ major, minor uint64 }

func (l minorVersion) before(m minorVersion) bool {
	return l.major < m.major || l.major == m.major && l.minor < m.minor
}

// unnamedVersion is the version assumed for a member that sends none.
var unnamedVersion = minorVersion{2, 0}

// parseMinorVersion parses a semantic version, which must have three numeric components.
func parseMinorVersion(text string) (minorVersion, bool) {
	if text == "" {
		return unnamedVersion, true
	}
	text, _, _ = strings.Cut(text, "+")
	text, _, _ = strings.Cut(text, "-")
	parts := strings.Split(text, ".")
	if len(parts) != 3 {
		return minorVersion{}, false
	}
	var n [3]uint64
	for i, part := range parts {
		v, err := strconv.ParseUint(part, 10, 63)
		if err != nil {
			return minorVersion{}, false
		}
		n[i] = v
	}
	return minorVersion{n[0], n[1]}, true
}

func mustMinorVersion(text string) minorVersion {
	l, ok := parseMinorVersion(text)
	if !ok {
		panic("peer: invalid version " + text)
	}
	return l
}

// identity holds this member's identity, and decides which requests and messages to accept.
type identity struct {
	id      member.ID
	cluster member.ClusterID
	urls    string                // comma-separated, as in the header
	history func() member.History // may be nil
	view    atomic.Pointer[member.View]
	logger  *limitedLog

	instance address.Instance
	// isolated is true if this process is a clone, or does not know yet whether it is one. It then
	// neither sends nor receives Raft messages.
	isolated atomic.Bool
}

// removed reports whether the latest membership lists a member as removed.
func (s *identity) removed(id member.ID) bool {
	v := s.view.Load()
	return v != nil && v.Removed(id)
}

// isStranger reports whether a member must have joined the cluster that this member has left in a recovery.
// The only voter knows all members of its own cluster.
func (s *identity) isStranger(id member.ID) bool {
	v := s.view.Load()
	if v == nil || len(v.RemovedIDs()) == 0 {
		return false
	}
	if _, isListed := v.Member(id); isListed {
		return false
	}
	voters := member.Voters(v.Members())
	return len(voters) == 1 && voters[0].ID == s.id
}

// Reasons why a message is not delivered to raft.
var (
	errFromRemoved = errors.New("cannot process message from removed member")
	errIsolated    = errors.New("the member has moved, and may be a clone")
	errStranger    = errors.New("the sender is not a member of this cluster")
	errNotForUs    = errors.New("to field mismatch")
)

// checkRecipient returns an error if the message is not for this member, or comes from a
// removed one.
func (s *identity) checkRecipient(m *raftpb.Message) error {
	from := member.ID(m.GetFrom())
	to := member.ID(m.GetTo())
	if s.isolated.Load() {
		return errIsolated
	}
	if s.removed(from) {
		s.logger.warn("rejected a message from a removed member", from.String(), "from", from.String())
		return errFromRemoved
	}
	if s.isStranger(from) {
		return errStranger
	}
	if to != s.id {
		s.logger.warn("rejected a message addressed to another member", from.String(), "from", from.String(), "to", to.String())
		return errNotForUs
	}
	return nil
}

// setClusterHeader sets the cluster ID header of a response.
func (s *identity) setClusterHeader(w http.ResponseWriter) {
	w.Header()[headerCluster] = []string{s.cluster.String()}
}

// setOwnHeaders sets the headers that identify this member to others.
func (s *identity) setOwnHeaders(h http.Header) {
	h.Set(headerFrom, s.id.String())
	h.Set(headerVersion, member.EtcdVersion)
	h.Set(headerMinVersion, minClusterVersion)
	h.Set(headerCluster, s.cluster.String())
	h.Set(headerInstance, strconv.FormatUint(uint64(s.instance), 16))
	s.setHistory(h)
	if s.urls != "" {
		h.Set(headerURLs, s.urls)
	}
}

// compatible returns an error if the request's sender has an incompatible version, belongs to
// another cluster, or has a diverged history.
func (s *identity) compatible(r *http.Request) error {
	h := r.Header
	version, ok := parseMinorVersion(h.Get(headerVersion))
	minVersion, alsoOK := parseMinorVersion(h.Get(headerMinVersion))
	senderTooOld := version.before(mustMinorVersion(minClusterVersion))
	selfTooOld := mustMinorVersion(member.EtcdVersion).before(minVersion)
	if !ok || !alsoOK || senderTooOld || selfTooOld {
		s.logger.warn("rejected a request from a member with an incompatible version", requester(r), "remote-addr", r.RemoteAddr,
			"from", h.Get(headerFrom), "its-version", h.Get(headerVersion), "its-minimum-cluster-version", h.Get(headerMinVersion),
			"own-version", member.EtcdVersion, "own-minimum-cluster-version", minClusterVersion, "remedy", versionRemedy)
		return ErrIncompatible
	}
	if its := h.Get(headerCluster); its != s.cluster.String() {
		s.logger.warn("rejected a request from a member of another cluster", requester(r), "remote-addr", r.RemoteAddr,
			"from", h.Get(headerFrom), "its-cluster-id", its, "own-cluster-id", s.cluster.String())
		return ErrMismatch
	}
	return s.sameHistory(r)
}

// requester identifies the sender of a request by its member ID or, failing that, its address.
func requester(r *http.Request) string {
	if id, err := member.ParseID(r.Header.Get(headerFrom)); err == nil {
		return id.String()
	}
	if host, _, err := net.SplitHostPort(r.RemoteAddr); err == nil {
		return host
	}
	return r.RemoteAddr
}

// hasStreams reports whether a server of the given version supports streams.
func hasStreams(text string) bool {
	its, ok := parseMinorVersion(text)
	return ok && minorVersion{2, 0}.before(its)
}
