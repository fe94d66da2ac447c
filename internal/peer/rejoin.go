package peer

import (
	"context"
	"net/http"
)

// RejoinPath is the endpoint of members that have auto-rejoin enabled.
const RejoinPath = "/kvd/rejoin"

// PostRejoin sends a request to RejoinPath. Package autorejoin defines the request and response
// bodies. It returns the same errors as Certificates.
func (c *Client) PostRejoin(ctx context.Context, urls []string, body []byte) ([]byte, error) {
	return c.kvdRequest(ctx, http.MethodPost, urls, RejoinPath, body)
}
