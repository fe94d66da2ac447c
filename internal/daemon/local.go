package daemon

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"slices"

	"kvd/internal/base/bounded"
	"kvd/internal/cluster/restart"
	"kvd/internal/config"
	"kvd/internal/credential"
	"kvd/internal/pki/admin"
	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/clientcert"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/transport/listen"
)

const (
	// localConnections is the number of connections reserved for the local socket, so that an
	// administrator can connect regardless of the number of clients.
	localConnections = 256
	// defaultEndpoint is the address that clients use if no endpoint is given. If this member
	// listens there, the local socket gets this address as an alias, which kvctl looks for.
	defaultEndpoint = "127.0.0.1:2379"
)

// openLocal opens the local socket, through which users of this host reach the member. A failure
// prevents startup only if the operator configured the socket explicitly.
func (p *process) openLocal(ctx context.Context, local listen.Local) error {
	if local.Path == "" {
		return nil
	}
	port, err := p.listenLocal(ctx, local)
	if err == nil {
		p.ports.local = listen.Ports{port}
		return nil
	}
	if p.config.Given("local-socket") {
		return fmt.Errorf("local-socket: listen on %s: %w", local.Path, err)
	}
	p.logger.Warn("failed to open the local socket; continuing without it", "path", local.Path, "error", err)
	return nil
}

func (p *process) listenLocal(ctx context.Context, local listen.Local) (*listen.Port, error) {
	users, err := p.readSystemUsers(p.config)
	if err != nil {
		return nil, err
	}
	local.Identify = users.Find
	local.Log = p.logger
	if local.MaxConnections == localConnections {
		local.LimitFrom = ""
	}
	port, err := listen.OpenLocal(ctx, local)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(p.ports.client, atDefaultEndpoint) {
		if err := port.Alias(defaultEndpoint); err != nil {
			p.logger.Warn("kvctl will not find the local socket automatically", "path", local.Path, "error", err)
		}
	}
	return port, nil
}

// readSystemUsers parses the mapping from Unix users to kvd users for the local socket.
func (p *process) readSystemUsers(c *config.Config) (*credential.SystemUsers, error) {
	table := systemUsers(c, os.Geteuid())
	users, err := credential.ParseSystemUsers(table)
	if err == nil {
		p.systemUsers = table
		warnAboutUnmatchableUsers(users, p.logger)
	}
	return users, err
}

// reloadSystemUsers applies the user mapping in c to the clients of the local socket, including
// those that are already connected, and reports whether the mapping has changed. It applies even an
// unchanged mapping, because the host's users may have changed.
func (p *process) reloadSystemUsers(c *config.Config) (changed bool) {
	before := p.systemUsers
	for _, port := range p.ports.local {
		if users, err := p.readSystemUsers(c); err == nil { // An invalid mapping would have failed the reload earlier.
			port.Reidentify(users.Find)
		}
	}
	return !slices.Equal(before, p.systemUsers)
}

// systemUsers returns the user mapping for the local socket. The argument self is the ID of the
// Unix user that the member runs as. With the built-in CA and no explicit mapping, that user is
// mapped to root, so that the daily snapshot needs no password. This grants nothing new: that user
// can read the member's key, which already allows any write.
func systemUsers(c *config.Config, self int) []string {
	if c.Given("system-users") || self == 0 || !hasManagedCertificates(c) {
		return c.Auth.SystemUsers
	}
	return append(slices.Clone(c.Auth.SystemUsers), fmt.Sprintf("%d=root", self))
}

// serveLocal serves HTTP on the local socket and returns the socket's gRPC listeners. The cluster's
// admin endpoints are available only on this socket.
func (p *process) serveLocal(handler http.Handler) (forRPCs []net.Listener) {
	for _, port := range p.ports.local {
		split := p.split(port)
		mux := http.NewServeMux()
		mux.Handle("/", handler)
		mux.HandleFunc("GET "+tlsCheckPath, p.serveTLSCheck)
		for path, endpoint := range p.localHandlers {
			mux.Handle(path, endpoint)
		}
		p.serveHTTP("local HTTP", mux, []net.Listener{split.HTTP}, nil)
		forRPCs = append(forRPCs, split.GRPC)
	}
	return forRPCs
}

// atDefaultEndpoint reports whether a port accepts connections to defaultEndpoint.
func atDefaultEndpoint(port *listen.Port) bool {
	at, ok := port.Addr().(*net.TCPAddr)
	return ok && at.Port == 2379 && (at.IP == nil || at.IP.IsUnspecified() || at.IP.Equal(net.IPv4(127, 0, 0, 1)))
}

// warnAboutUnmatchableUsers warns about users in system-users that the member cannot identify.
func warnAboutUnmatchableUsers(users *credential.SystemUsers, log *slog.Logger) {
	uidMap, err := bounded.ReadFile("/proc/self/uid_map")
	if err != nil {
		uidMap = []byte("0 0 4294967295") // The kernel has no user namespaces.
	}
	missing, hidden := users.Unmatchable(string(uidMap))
	if len(missing) > 0 {
		log.Warn("system-users lists users that do not exist on this host", "users", missing)
	}
	if len(hidden) > 0 {
		log.Warn("some users of this host are not visible to the service and cannot be identified on the local socket; "+
			"remove PrivateUsers= from the unit, or map all users with * in system-users", "users", hidden)
	}
}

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
			http.Error(w, err.Error(), adminclient.StatusNotSigner)
		case errors.Is(err, clientcert.ErrKeyRevoked):
			http.Error(w, err.Error(), http.StatusGone)
		case err != nil:
			http.Error(w, err.Error(), http.StatusBadRequest)
		default:
			w.Header().Set("Content-Type", "application/json")
			json.NewEncoder(w).Encode(response) //nolint:errcheck // the client is gone
		}
	}
}
