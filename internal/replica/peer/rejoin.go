package peer

import (
	"context"
	"encoding/json"
	"net/http"
)

// RejoinPath is the endpoint of members that have auto-rejoin enabled.
const RejoinPath = "/kvd/rejoin"

// PostRejoin sends a request to RejoinPath. Package autorejoin defines the request and response
// bodies. It returns the same errors as Certificates.
func (c *Client) PostRejoin(ctx context.Context, urls []string, body []byte) ([]byte, error) {
	return c.kvdRequest(ctx, http.MethodPost, urls, RejoinPath, body)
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
