package rolling

import (
	"context"
	"fmt"
	"net/http"
)

// Client calls the restart coordinator of the member on this host. It implements Cluster.
type Client struct {
	// Call sends a JSON request to a path below /kvd/cluster and decodes the response. It must set a
	// deadline.
	Call func(method, path string, request, response any) error
}

// Members implements Cluster.
func (c Client) Members(context.Context) (members []Member, err error) {
	err = c.Call(http.MethodGet, "/restart", nil, &members)
	return members, err
}

// Request implements Cluster.
func (c Client) Request(_ context.Context, id uint64, r Request) error {
	return c.Call(http.MethodPost, fmt.Sprintf("/restart/%x", id), r, new(any))
}

// MayStop asks once for permission to stop the member. Unless skipCheck is set, the member first
// checks that it would start again.
func (c Client) MayStop(skipCheck bool) (permission Permission, err error) {
	path := "/may-stop"
	if skipCheck {
		path += "?skip-check"
	}
	err = c.Call(http.MethodPost, path, nil, &permission)
	return permission, err
}

// Release gives up the permission that MayStop has obtained.
func (c Client) Release() error {
	return c.Call(http.MethodDelete, "/may-stop", nil, new(any))
}
