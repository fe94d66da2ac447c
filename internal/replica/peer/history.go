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
func (s *identity) setHistory(h http.Header) {
	if s.history != nil {
		own := s.history()
		h.Set(headerHistory, fmt.Sprintf(historyFormat, own.Origin.Index, own.Origin.Revision, own.Applied.Index, own.Applied.Revision))
	}
}

// historyIn returns the history that another member has sent, or zero if it sent none.
func historyIn(h http.Header) (its member.History) {
	_, err := fmt.Sscanf(h.Get(headerHistory), historyFormat,
		&its.Origin.Index, &its.Origin.Revision, &its.Applied.Index, &its.Applied.Revision)
	if err != nil {
		return member.History{}
	}
	return its
}

// sameHistory returns an error if the sender's data cannot have come from the same Raft log as this
// member's. Raft would not notice, because it assumes that entries with the same index and term are
// identical. A removed member passes this check, so that it can learn of its removal.
func (s *identity) sameHistory(r *http.Request) error {
	from, _ := member.ParseID(r.Header.Get(headerFrom)) // 0 on error, which matches no member
	if s.history == nil || s.removed(from) {
		return nil
	}
	own := s.history()
	its := historyIn(r.Header)
	if !own.Contradicts(its) {
		return nil
	}
	s.logger.warn("rejected a member whose data has diverged from this member's", requester(r), "remote-addr", r.RemoteAddr,
		"from", r.Header.Get(headerFrom), "its-history", its.String(), "own-history", own.String())
	return ErrHistory
}

// Report returns the member list of the member at url, with the details that distinguish its
// cluster from others that have the same cluster ID.
func (c *Client) Report(ctx context.Context, url string) (member.Report, error) {
	return c.report(ctx, url, "/members?"+historyQuery)
}

func (c *Client) report(ctx context.Context, url, path string) (member.Report, error) {
	patient := *c
	patient.timeout = membersTimeout
	a, err := patient.request(ctx, http.MethodGet, url, path, nil, nil, maxResponseBytes)
	if err != nil {
		return member.Report{}, err
	}
	members, err := a.members()
	if err != nil {
		return member.Report{}, fmt.Errorf("members according to %s: %w", url, err)
	}
	id, err := member.ParseID(a.header.Get(headerCluster))
	if err != nil {
		return member.Report{}, fmt.Errorf("get the member list from %s: cluster ID: %w", url, err)
	}
	token, _ := member.ParseID(a.header.Get(headerToken)) // 0 if none was sent
	report := member.Report{Cluster: member.ClusterID(id), Members: members, History: historyIn(a.header), Token: token}
	if n, err := strconv.Atoi(a.header.Get(headerMaxLearners)); err == nil && n >= 0 {
		report.MaxLearners = &n
	}
	return report, nil
}
