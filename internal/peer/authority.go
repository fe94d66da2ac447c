package peer

import (
	"context"
	"net/http"
)

// Authority asks a member for one of the pages by which the hosts of a cluster share its authority.
// Package authority knows what the texts mean. Errors are those of Certificates.
func (c *Client) Authority(ctx context.Context, urls []string, page string, question []byte) ([]byte, error) {
	return c.askKvd(ctx, http.MethodPost, urls, "/kvd/authority/"+page, question)
}
