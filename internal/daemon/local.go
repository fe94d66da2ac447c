package daemon

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"slices"

	"kvd/internal/api/credential"
	"kvd/internal/config"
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
	uidMap, err := os.ReadFile("/proc/self/uid_map")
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
