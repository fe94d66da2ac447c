package peer

import (
	"context"
	"net/http"

	"kvd/internal/state/member"
)

// pinPath is where a member learns that move-leader has chosen the member whose ID follows.
const pinPath = "/kvd/pin-leader/"

// PinLeader tells the member at urls that move-leader has chosen a leader. The error wraps
// errors.ErrUnsupported if that member runs etcd or an older kvd.
func (c *Client) PinLeader(ctx context.Context, urls []string, leader member.ID) error {
	_, err := c.kvdRequest(ctx, http.MethodPost, urls, pinPath+leader.String(), nil)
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
