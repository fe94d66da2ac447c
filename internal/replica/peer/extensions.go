package peer

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"kvd/internal/replica/rolling"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

// This file has the endpoints that kvd adds to etcd's peer protocol for certificates, rejoins,
// leader pinning, member status and restarts.

// certificatesPath is the endpoint at which a member returns its certificates and accepts new ones.
const certificatesPath = "/kvd/certificates"

// Certificates returns a member's certificates or, if renewed is not nil, sends it new ones. Package
// pki defines the request and response bodies. The error wraps errors.ErrUnsupported if the member
// does not have the endpoint, for example because it runs etcd.
func (c *Client) Certificates(ctx context.Context, to member.Member, renewed []byte) ([]byte, error) {
	httpMethod := http.MethodGet
	if renewed != nil {
		httpMethod = http.MethodPut
	}
	return c.kvdRequest(ctx, httpMethod, to, certificatesPath, renewed)
}

// kvdRequest sends a request to an endpoint that only kvd has. If the recipient has an ID, any other member at its
// address rejects the request.
func (c *Client) kvdRequest(ctx context.Context, httpMethod string, to member.Member, path string, body []byte) ([]byte, error) {
	header := map[string]string{}
	if to.ID != 0 {
		header[headerTo] = to.ID.String()
	}
	return tryURLs(ctx, to.PeerURLs, func(url string) ([]byte, error) {
		response, err := c.request(ctx, httpMethod, url, path, header, body, maxResponseBytes)
		switch {
		case err != nil:
			return nil, err
		case response.status == http.StatusNotFound:
			return nil, fmt.Errorf("certificates of %s: %w", url, errors.ErrUnsupported)
		case response.status >= http.StatusBadRequest:
			return nil, fmt.Errorf("certificates of %s: %s", url, strings.TrimSpace(string(response.body[:min(len(response.body), 500)])))
		}
		return response.body, nil
	})
}

// PostCA sends a request to one of the endpoints through which members share the built-in CA.
// Package pki defines the request and response bodies. It returns the same errors as Certificates.
func (c *Client) PostCA(ctx context.Context, to member.Member, endpoint string, body []byte) ([]byte, error) {
	return c.kvdRequest(ctx, http.MethodPost, to, "/kvd/authority/"+endpoint, body)
}

// RejoinPath is the endpoint of members that have auto-rejoin enabled.
const RejoinPath = "/kvd/rejoin"

// PostRejoin sends a request to RejoinPath. Package autorejoin defines the request and response
// bodies. It returns the same errors as Certificates.
func (c *Client) PostRejoin(ctx context.Context, urls []string, body []byte) ([]byte, error) {
	return c.kvdRequest(ctx, http.MethodPost, member.Member{PeerURLs: urls}, RejoinPath, body)
}

// AwaitsRejoin reports whether the process at a peer URL has no usable data and waits to be replaced.
// Such a process accepts connections, but is not a running member.
func (c *Client) AwaitsRejoin(ctx context.Context, url string) bool {
	var response struct{ Peer struct{ State string } }
	body, err := c.PostRejoin(ctx, []string{url}, []byte("{}"))
	if err != nil || json.Unmarshal(body, &response) != nil {
		return false
	}
	return response.Peer.State != "" && response.Peer.State != "running"
}

// pinPath is where a member learns that move-leader has chosen the member whose ID follows.
const pinPath = "/kvd/pin-leader/"

// PinLeader tells the member at urls that move-leader has chosen a leader. The error wraps
// errors.ErrUnsupported if that member runs etcd.
func (c *Client) PinLeader(ctx context.Context, urls []string, leader member.ID) error {
	_, err := c.kvdRequest(ctx, http.MethodPost, member.Member{PeerURLs: urls}, pinPath+leader.String(), nil)
	return err
}

// HandlePins registers the endpoint that PinLeader calls.
func HandlePins(mux *http.ServeMux, pin func(leader member.ID)) {
	mux.HandleFunc("POST "+pinPath+"{id}", func(w http.ResponseWriter, r *http.Request) {
		id, err := member.ParseID(r.PathValue("id"))
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		pin(id)
	})
}

// leasePath is where a member tells whether it has the lease whose ID follows.
const leasePath = "/kvd/lease/"

// ObserveLease asks a member whether it has a lease. The error wraps errors.ErrUnsupported if it lacks the endpoint.
func (c *Client) ObserveLease(ctx context.Context, at member.Member, id lease.ID) (seen lease.Observation, err error) {
	body, err := c.kvdRequest(ctx, http.MethodGet, at, leasePath+strconv.FormatInt(int64(id), 10), nil)
	if err == nil {
		err = json.Unmarshal(body, &seen)
	}
	return seen, err
}

func (q *queries) observeLease(w http.ResponseWriter, r *http.Request) {
	id, err := strconv.ParseInt(r.PathValue("id"), 10, 64)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	writeJSON(w, http.StatusOK, q.ObserveLease(lease.ID(id)))
}

// memberStatusPath is the endpoint at which a member returns its MemberStatus. etcd lacks it.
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
	Member    member.ID   `json:"member,omitempty"`
	HasLeader bool        `json:"has-leader"`
	Log       LogEnd      `json:"log"`
	Removed   []member.ID `json:"removed,omitempty"` // the members that its cluster has removed
	Backup    []string    `json:"backup,omitempty"`  // the member's backup targets
	// EncryptsBackup is true if the member has the option backup-key-file.
	EncryptsBackup bool `json:"encrypts-backup,omitempty"`
	// BytesInUse is the size of the member's database without its free pages.
	BytesInUse int64 `json:"bytes-in-use,omitempty"`
}

func (q *queries) memberStatus(w http.ResponseWriter, r *http.Request) {
	if requireMethod(w, r, http.MethodGet) {
		s := q.MemberStatus()
		s.Member = q.self.id
		writeJSON(w, http.StatusOK, s)
	}
}

// MemberStatus returns the status of the member at url. It fails for etcd.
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

// restartPath is where kvd members coordinate restarts: GET returns a member's state, and POST
// requests or cancels its restart.
const restartPath = "/kvd/restart"

// errNoCoordinator means that a member runs etcd.
var errNoCoordinator = errors.New("the member does not support this request")

// Restarts is a member's restart coordinator.
type Restarts interface {
	State(ctx context.Context) rolling.Member
	Handle(r rolling.Request) error
}

func (q *queries) restart(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get(headerCluster) != q.self.cluster.String() {
		http.Error(w, ErrMismatch.Error(), http.StatusPreconditionFailed)
		return
	}
	if r.Method == http.MethodGet {
		writeJSON(w, http.StatusOK, q.Restarts.State(r.Context()))
		return
	}
	if !requireMethod(w, r, http.MethodPost) {
		return
	}
	var request rolling.Request
	body, err := q.readBody(w, r)
	if err == nil {
		err = json.Unmarshal(body, &request)
	}
	if err == nil {
		err = q.Restarts.Handle(request)
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
	}
}

// RestartState asks a member for the state of its restart coordinator, which includes a linearizable
// read. For etcd, it only performs such a read there, and returns the zero value.
func (c *Client) RestartState(ctx context.Context, url string, cluster member.ClusterID) (state rolling.Member, err error) {
	body, err := c.restartRequest(ctx, http.MethodGet, url, cluster, nil)
	if errors.Is(err, errNoCoordinator) {
		_, err = c.DowngradeEnabled(ctx, url)
		return state, err
	}
	if err != nil {
		return state, err
	}
	err = json.Unmarshal(body, &state)
	return state, err
}

// RequestRestart sends a request to a member's restart coordinator.
func (c *Client) RequestRestart(ctx context.Context, url string, cluster member.ClusterID, r rolling.Request) error {
	body, err := json.Marshal(r)
	if err == nil {
		_, err = c.restartRequest(ctx, http.MethodPost, url, cluster, body)
	}
	return err
}

func (c *Client) restartRequest(ctx context.Context, httpMethod, url string, cluster member.ClusterID, body []byte) ([]byte, error) {
	response, err := c.request(ctx, httpMethod, url, restartPath, map[string]string{headerCluster: cluster.String()}, body,
		maxResponseBytes)
	switch {
	case err != nil:
		return nil, err
	case response.status == http.StatusNotFound:
		return nil, errNoCoordinator
	case response.status != http.StatusOK:
		return nil, fmt.Errorf("restart coordinator at %s: %w", url, response.unexpected())
	}
	return response.body, nil
}
