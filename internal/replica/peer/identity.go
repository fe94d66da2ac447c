package peer

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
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

func (v minorVersion) before(m minorVersion) bool {
	return v.major < m.major || v.major == m.major && v.minor < m.minor
}

// assumedVersion is the version assumed for a member that sends none.
var assumedVersion = minorVersion{2, 0}

// parseMinorVersion parses a semantic version, which must have three numeric components.
func parseMinorVersion(text string) (minorVersion, bool) {
	if text == "" {
		return assumedVersion, true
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
func (i *identity) removed(id member.ID) bool {
	v := i.view.Load()
	return v != nil && v.Removed(id)
}

// replaces reports whether this member's cluster is the restored successor of a member of another cluster. A cluster
// of several members replaces nothing until it has had a leader, because one host may have been restored by mistake.
func (i *identity) replaces(cluster member.ClusterID, id member.ID) bool {
	v := i.view.Load()
	if v == nil || cluster == i.cluster {
		return false
	}
	if all := v.Members(); len(all) > 1 && !slices.ContainsFunc(all, member.Member.HasRun) {
		return false
	}
	// A snapshot does not name its cluster, so the recorded ID may be wrong.
	return v.Succeeds(cluster) || len(v.Predecessors()) > 0 && v.Removed(id)
}

// mayReportReplacement reports whether a request comes from a member that this member's cluster replaces, and that
// can tell whether its own cluster still works. Any other member would exit even if the restore was a mistake.
func (i *identity) mayReportReplacement(r *http.Request) bool {
	cluster, _ := member.ParseID(r.Header.Get(headerCluster)) // 0 on error, which matches no cluster
	from, _ := member.ParseID(r.Header.Get(headerFrom))
	return r.Header.Get(headerDisputes) != "" && i.replaces(member.ClusterID(cluster), from)
}

// Reasons why a message is not delivered to raft.
var (
	errFromRemoved    = errors.New("cannot process message from removed member")
	errIsolated       = errors.New("the member has moved, and may be a clone")
	errNotMember      = errors.New("the sender is not a member of this cluster")
	errWrongRecipient = errors.New("to field mismatch")
)

// checkRecipient returns an error if the message is not for this member, or comes from a
// removed one.
func (i *identity) checkRecipient(m *raftpb.Message) error {
	from := member.ID(m.GetFrom())
	to := member.ID(m.GetTo())
	if i.isolated.Load() {
		return errIsolated
	}
	if i.removed(from) {
		i.logger.warn("rejected a message from a removed member", from.String(), "from", from.String())
		return errFromRemoved
	}
	if to != i.id {
		i.logger.warn("rejected a message addressed to another member", from.String(), "from", from.String(), "to", to.String())
		return errWrongRecipient
	}
	return nil
}

// setClusterHeader sets the cluster ID header of a response.
func (i *identity) setClusterHeader(w http.ResponseWriter) {
	w.Header()[headerCluster] = []string{i.cluster.String()}
}

// setOwnHeaders sets the headers that identify this member to others.
func (i *identity) setOwnHeaders(h http.Header) {
	h.Set(headerFrom, i.id.String())
	h.Set(headerVersion, member.EtcdVersion)
	h.Set(headerMinVersion, minClusterVersion)
	h.Set(headerCluster, i.cluster.String())
	h.Set(headerInstance, strconv.FormatUint(uint64(i.instance), 16))
	h.Set(headerDisputes, "true")
	i.setHistory(h)
	if i.urls != "" {
		h.Set(headerURLs, i.urls)
	}
}

// compatible returns an error if the request's sender has an incompatible version, belongs to
// another cluster, or has a diverged history.
func (i *identity) compatible(r *http.Request) error {
	h := r.Header
	version, ok := parseMinorVersion(h.Get(headerVersion))
	minVersion, minOK := parseMinorVersion(h.Get(headerMinVersion))
	senderTooOld := version.before(mustMinorVersion(minClusterVersion))
	selfTooOld := mustMinorVersion(member.EtcdVersion).before(minVersion)
	if !ok || !minOK || senderTooOld || selfTooOld {
		i.logger.warn("rejected a request from a member with an incompatible version", requester(r), "remote-addr", r.RemoteAddr,
			"from", h.Get(headerFrom), "its-version", h.Get(headerVersion), "its-minimum-cluster-version", h.Get(headerMinVersion),
			"own-version", member.EtcdVersion, "own-minimum-cluster-version", minClusterVersion, "remedy", versionRemedy)
		return ErrIncompatible
	}
	if remote := h.Get(headerCluster); remote != i.cluster.String() {
		i.logger.warn("rejected a request from a member of another cluster", requester(r), "remote-addr", r.RemoteAddr,
			"from", h.Get(headerFrom), "its-cluster-id", remote, "own-cluster-id", i.cluster.String())
		return ErrMismatch
	}
	return i.sameHistory(r)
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
	remote, ok := parseMinorVersion(text)
	return ok && minorVersion{2, 0}.before(remote)
}

// Headers that only kvd sends and reads.
const (
	headerHistory     = "X-Kvd-History"
	headerToken       = "X-Kvd-Token-Digest"
	headerMaxLearners = "X-Kvd-Max-Learners"
	headerDisputes    = "X-Kvd-Disputes-Removal" // the sender remembers when it has had quorum
	headerUnverified  = "X-Kvd-Unverified-Copy"  // in the response to a hash request
	historyFormat     = "%d:%d,%d:%d"            // index:revision after bootstrap, then index:revision of the last applied entry
	historyQuery      = "history"                // query parameter of /members; without it, the response is the same as etcd's
)

// ErrHistory means that the other member has the same cluster ID, but its data has diverged.
var ErrHistory = errors.New("history mismatch")

// setHistory sets the history header, if Handlers.History is set.
func (i *identity) setHistory(h http.Header) {
	if i.history != nil {
		own := i.history()
		h.Set(headerHistory, fmt.Sprintf(historyFormat, own.Origin.Index, own.Origin.Revision, own.Applied.Index, own.Applied.Revision))
	}
}

// historyIn returns the history that another member has sent, or zero if it sent none.
func historyIn(h http.Header) (remote member.History) {
	_, err := fmt.Sscanf(h.Get(headerHistory), historyFormat,
		&remote.Origin.Index, &remote.Origin.Revision, &remote.Applied.Index, &remote.Applied.Revision)
	if err != nil {
		return member.History{}
	}
	return remote
}

// sameHistory returns an error if the sender's data cannot have come from the same Raft log as this
// member's. Raft would not notice, because it assumes that entries with the same index and term are
// identical. A removed member passes this check, so that it can learn of its removal.
func (i *identity) sameHistory(r *http.Request) error {
	from, _ := member.ParseID(r.Header.Get(headerFrom)) // 0 on error, which matches no member
	if i.history == nil || i.removed(from) {
		return nil
	}
	own := i.history()
	remote := historyIn(r.Header)
	if !own.Contradicts(remote) {
		return nil
	}
	i.logger.warn("rejected a member whose data has diverged from this member's", requester(r), "remote-addr", r.RemoteAddr,
		"from", r.Header.Get(headerFrom), "its-history", remote.String(), "own-history", own.String())
	return ErrHistory
}

// Report returns the member list of the member at url, with the details that distinguish its
// cluster from others that have the same cluster ID.
func (c *Client) Report(ctx context.Context, url string) (member.Report, error) {
	return c.report(ctx, url, "/members?"+historyQuery)
}

func (c *Client) report(ctx context.Context, url, path string) (member.Report, error) {
	slow := *c
	slow.timeout = membersTimeout
	response, err := slow.request(ctx, http.MethodGet, url, path, nil, nil, maxResponseBytes)
	if err != nil {
		return member.Report{}, err
	}
	members, err := response.members()
	if err != nil {
		return member.Report{}, fmt.Errorf("members according to %s: %w", url, err)
	}
	id, err := member.ParseID(response.header.Get(headerCluster))
	if err != nil {
		return member.Report{}, fmt.Errorf("get the member list from %s: cluster ID: %w", url, err)
	}
	token, _ := member.ParseID(response.header.Get(headerToken)) // 0 if none was sent
	report := member.Report{Cluster: member.ClusterID(id), Members: members, History: historyIn(response.header), Token: token}
	if n, err := strconv.Atoi(response.header.Get(headerMaxLearners)); err == nil && n >= 0 {
		report.MaxLearners = &n
	}
	return report, nil
}
