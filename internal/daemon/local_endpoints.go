package daemon

import (
	"encoding/json"
	"errors"
	"net/http"
	"slices"

	"kvd/internal/cluster/restart"
	"kvd/internal/pki/admin"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/transport/listen"
)

// endpointAccess determines which Unix users may call an endpoint on the local socket. The zero
// value denies all users.
type endpointAccess int

const (
	// readAccess allows administrators. While authentication is disabled, it allows every user that
	// can open the socket.
	readAccess endpointAccess = iota + 1
	// writeAccess allows only users that are administrators or would be if authentication were
	// enabled. It applies even while authentication is disabled, because tokens, certificates and
	// CAs stay valid after authentication is enabled, and because a restart affects the whole
	// cluster.
	writeAccess
	// signInAccess allows all users. The endpoint grants no more than the caller's own permissions.
	signInAccess
)

// localEndpoint is an HTTP endpoint on the local socket, with its access rule.
type localEndpoint struct {
	pattern string
	access  endpointAccess
	serve   http.HandlerFunc
}

// endpoints returns the endpoints of the CA's admin API.
func (c *builtinCA) endpoints() (endpoints []localEndpoint) {
	for _, e := range c.admin.Endpoints() {
		access := writeAccess
		if e.ReadOnly {
			access = readAccess
		}
		endpoints = append(endpoints, localEndpoint{e.Pattern, access, jsonHandler(e.Handle)})
	}
	return endpoints
}

// localEndpoints returns all endpoints that a member serves only on its local socket. Every such
// endpoint must be in this table, which enforces an access rule for it. link is the handler for
// "kvctl ui".
func localEndpoints(c certManager, restarts *restart.Coordinator, link http.HandlerFunc) []localEndpoint {
	return slices.Concat(c.endpoints(), restartEndpoints(restarts), []localEndpoint{{"POST /kvd/cluster/ui", signInAccess, link}})
}

// authorizeEndpoints returns the handlers by pattern, each wrapped in the check of its access rule.
func authorizeEndpoints(table []localEndpoint, view func() *state.View, hasJoined func() bool) map[string]http.HandlerFunc {
	handlers := map[string]http.HandlerFunc{}
	for _, endpoint := range table {
		handlers[endpoint.pattern] = func(w http.ResponseWriter, r *http.Request) {
			joined := hasJoined() // Ask first, so that the view is no older than the answer.
			if status, why := endpoint.access.deny(view().Users, joined, listen.UserOf(r)); why != "" {
				http.Error(w, why, status)
				return
			}
			endpoint.serve(w, r)
		}
	}
	return handlers
}

// deny returns the HTTP status and the reason if the user may not call the endpoint. The reason is
// empty if access is allowed.
func (a endpointAccess) deny(users *auth.View, joined bool, name string) (status int, why string) {
	switch {
	case a == signInAccess:
	case a != readAccess && a != writeAccess:
		return http.StatusForbidden, "this endpoint has no access rule"
	case users.Enabled() && (name == "" || users.Admin(auth.Caller{Name: name, Revision: users.Revision()}) != nil):
		return http.StatusForbidden, "this requires a Unix user that is mapped to a user with the root role (system-users)"
	case !joined && !users.WouldAdmin(name):
		return http.StatusForbidden, "this member has not joined its cluster yet, so it does not know the users; " +
			"this requires a Unix user that is mapped to root (system-users)"
	case a == writeAccess && !users.WouldAdmin(name):
		return http.StatusBadRequest, "authentication is disabled, but a restart affects the whole cluster, " +
			"and a token or a certificate stays valid after authentication is enabled; " +
			"this requires a Unix user that would then have the root role (system-users), such as root"
	}
	return http.StatusOK, ""
}

// jsonHandler returns an HTTP handler that calls a function and encodes its result as JSON.
func jsonHandler(handle func(r *http.Request) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		response, err := handle(r)
		switch {
		case errors.Is(err, admin.ErrNotSigner):
			http.Error(w, err.Error(), http.StatusNotFound)
		case err != nil:
			http.Error(w, err.Error(), http.StatusBadRequest)
		default:
			w.Header().Set("Content-Type", "application/json")
			json.NewEncoder(w).Encode(response) //nolint:errcheck // the client is gone
		}
	}
}
