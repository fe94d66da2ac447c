package peer

import (
	"context"
	"net/http"
)

// PostCA sends a request to one of the endpoints through which members share the built-in CA.
// Package pki defines the request and response bodies. It returns the same errors as Certificates.
func (c *Client) PostCA(ctx context.Context, urls []string, endpoint string, body []byte) ([]byte, error) {
	return c.kvdRequest(ctx, http.MethodPost, urls, "/kvd/authority/"+endpoint, body)
}
