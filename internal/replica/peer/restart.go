package peer

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"

	"kvd/internal/cluster/restart/rolling"
	"kvd/internal/state/member"
)

// restartPath is where kvd members coordinate restarts: GET returns a member's state, and POST
// requests or cancels its restart.
const restartPath = "/kvd/restart"

// errNoCoordinator means that a member runs etcd or kvd up to 1.7.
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
// read. For etcd and kvd up to 1.7, it only performs such a read there, and returns the zero value.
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
