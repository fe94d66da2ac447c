package peer

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"

	"kvd/internal/state/member"
)

// memberStatusPath is the endpoint at which a member returns its MemberStatus. Only kvd 1.10 and later has it.
const memberStatusPath = "/kvd/standing"

// LogEnd identifies the last entry of a Raft log.
type LogEnd struct {
	Term  uint64 `json:"term"`
	Index uint64 `json:"index"`
}

// Compare orders logs as a Raft election does: by the term of the last entry, and then by its index.
func (e LogEnd) Compare(other LogEnd) int {
	return cmp.Or(cmp.Compare(e.Term, other.Term), cmp.Compare(e.Index, other.Index))
}

func (e LogEnd) String() string { return fmt.Sprintf("entry %d of term %d", e.Index, e.Term) }

// MemberStatus is what the recovery commands and the backup need to know about a running member, in addition to its
// member list. A member returns it even if it has no quorum.
type MemberStatus struct {
	Member    member.ID `json:"member,omitempty"` // 0 for kvd up to 1.11
	HasLeader bool      `json:"has-leader"`
	Log       LogEnd    `json:"log"`
	Backup    []string  `json:"backup,omitempty"` // the member's backup targets
	// EncryptsBackup is true if the member has the option backup-key-file.
	EncryptsBackup bool `json:"encrypts-backup,omitempty"`
}

func (q *queries) memberStatus(w http.ResponseWriter, r *http.Request) {
	if requireMethod(w, r, http.MethodGet) {
		s := q.MemberStatus()
		s.Member = q.self.id
		writeJSON(w, http.StatusOK, s)
	}
}

// MemberStatus returns the status of the member at url. It fails for etcd and for kvd up to 1.9.
func (c *Client) MemberStatus(ctx context.Context, url string) (s MemberStatus, err error) {
	response, err := c.request(ctx, http.MethodGet, url, memberStatusPath, nil, nil, maxResponseBytes)
	if err != nil {
		return s, err
	}
	if response.status != http.StatusOK || json.Unmarshal(response.body, &s) != nil {
		return MemberStatus{}, fmt.Errorf("get the standing of %s: %w", url, response.unexpected())
	}
	return s, nil
}
