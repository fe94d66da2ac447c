package daemon

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"slices"

	"kvd/internal/config"
	"kvd/internal/credential"
	"kvd/internal/listen"
)

const (
	// localConnections are kept for users of this host: however many clients there are, an
	// administrator gets through.
	localConnections = 256
	// defaultEndpoint is where clients connect if no endpoint is given. The local
	// socket has it as a second name if this member is there, which kvctl looks for.
	defaultEndpoint = "127.0.0.1:2379"
)

// openLocal opens the socket by which users of this host reach the member. A socket that
// was not asked for is not worth a start that fails.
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
	p.log.Warn("there is no local socket for users of this host", "path", local.Path, "error", err)
	return nil
}

func (p *process) listenLocal(ctx context.Context, local listen.Local) (*listen.Port, error) {
	users, err := p.readSystemUsers(p.config)
	if err != nil {
		return nil, err
	}
	local.Identify, local.Log = users.Find, p.log
	if local.MaxConnections == localConnections {
		local.LimitFrom = ""
	}
	port, err := listen.OpenLocal(ctx, local)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(p.ports.client, atDefaultEndpoint) {
		if err := port.Alias(defaultEndpoint); err != nil {
			p.log.Warn("kvctl will not find the local socket by itself", "path", local.Path, "error", err)
		}
	}
	return port, nil
}

// readSystemUsers returns who is who on the local socket by a configuration.
func (p *process) readSystemUsers(c *config.Config) (*credential.SystemUsers, error) {
	table := systemUsers(c, os.Geteuid())
	users, err := credential.ParseSystemUsers(table)
	if err == nil {
		p.systemUsers = table
		warnUnseen(users, p.log)
	}
	return users, err
}

// reloadSystemUsers judges the clients of the local socket anew, those that are connected too, and reports
// whether the table has changed. The users of the host may have changed without it.
func (p *process) reloadSystemUsers(c *config.Config) (changed bool) {
	before := p.systemUsers
	for _, port := range p.ports.local {
		if users, err := p.readSystemUsers(c); err == nil { // else the configuration would have been refused
			port.Reidentify(users.Find)
		}
	}
	return !slices.Equal(before, p.systemUsers)
}

// systemUsers returns who is who on the local socket of a member that runs as user self. Where the
// cluster signs the certificates, self is root unless the table is given, so that the daily snapshot needs no
// password. That gives nothing away: self has the member's key, with which it can write what it likes.
func systemUsers(c *config.Config, self int) []string {
	if c.Given("system-users") || self == 0 || !hasOwnCertificates(c) {
		return c.Auth.SystemUsers
	}
	return append(slices.Clone(c.Auth.SystemUsers), fmt.Sprintf("%d=root", self))
}

// serveLocal serves on the local socket what is not gRPC, and returns the listeners for
// what is. Only there are the pages by which the cluster is administered.
func (p *process) serveLocal(handler http.Handler) (forRPCs []net.Listener) {
	for _, port := range p.ports.local {
		split := p.split(port)
		mux := http.NewServeMux()
		mux.Handle("/", handler)
		for path, page := range p.localPages {
			mux.Handle(path, page)
		}
		p.serveHTTP("local HTTP", mux, []net.Listener{split.HTTP}, nil)
		forRPCs = append(forRPCs, split.GRPC)
	}
	return forRPCs
}

// atDefaultEndpoint reports whether clients without a given endpoint reach a port.
func atDefaultEndpoint(port *listen.Port) bool {
	at, ok := port.Addr().(*net.TCPAddr)
	return ok && at.Port == 2379 && (at.IP == nil || at.IP.IsUnspecified() || at.IP.Equal(net.IPv4(127, 0, 0, 1)))
}

// warnUnseen tells of users in system-users who will not be known.
func warnUnseen(users *credential.SystemUsers, log *slog.Logger) {
	uidMap, err := os.ReadFile("/proc/self/uid_map")
	if err != nil {
		uidMap = []byte("0 0 4294967295") // no user namespaces
	}
	missing, hidden := users.Unseen(string(uidMap))
	if len(missing) > 0 {
		log.Warn("system-users names users that this host does not have", "users", missing)
	}
	if len(hidden) > 0 {
		log.Warn("users of this host will not be known on the local socket, as the service does not see them: "+
			"remove PrivateUsers= from its unit, or name them all by * in system-users", "users", hidden)
	}
}
