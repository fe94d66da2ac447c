package peer

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
)

// certificatesPath is the endpoint at which a member returns its certificates and accepts new ones.
const certificatesPath = "/kvd/certificates"

// Certificates returns a member's certificates or, if renewed is not nil, sends it new ones. Package
// pki defines the request and response bodies. The error wraps errors.ErrUnsupported if the member
// does not have the endpoint, for example because it runs etcd.
func (c *Client) Certificates(ctx context.Context, urls []string, renewed []byte) ([]byte, error) {
	httpMethod := http.MethodGet
	if renewed != nil {
		httpMethod = http.MethodPut
	}
	return c.kvdRequest(ctx, httpMethod, urls, certificatesPath, renewed)
}

// kvdRequest sends a request to an endpoint that only kvd has.
func (c *Client) kvdRequest(ctx context.Context, httpMethod string, urls []string, path string, body []byte) ([]byte, error) {
	return tryURLs(ctx, urls, func(url string) ([]byte, error) {
		response, err := c.request(ctx, httpMethod, url, path, nil, body, maxResponseBytes)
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
