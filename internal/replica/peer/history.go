package peer

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"

	"kvd/internal/state/member"
)

// Headers that only kvd sends and reads.
const (
	headerHistory     = "X-Kvd-History"
	headerToken       = "X-Kvd-Token-Digest"
	headerMaxLearners = "X-Kvd-Max-Learners"
	headerUnverified  = "X-Kvd-Unverified-Copy" // in the response to a hash request
	historyFormat     = "%d:%d,%d:%d"           // index:revision after bootstrap, then index:revision of the last applied entry
	historyQuery      = "history"               // query parameter of /members; without it, the response is the same as etcd's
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
