package provision

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
	"kvd/internal/bootstrap"
	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/pki"
	"kvd/internal/provision/units"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/wal"
	"kvd/internal/transport/listen"
)

// RejoinOptions holds the flags of "kvd member rejoin", other than the daemon's options.
type RejoinOptions struct {
	Endpoints     []string
	DryRun, Yes   bool
	Voter, Delete bool
	NoStart       bool // the administrator stops and starts the member
	apiclient.Credentials
	RetryFor time.Duration // how long to retry while the cluster is temporarily unhealthy
}

// Rejoin replaces the member that c configures. It removes the member from its cluster, adds it
// again under a new ID and moves its data aside, so that the next start fetches the data from the
// other members. If a packaged service runs the member, Rejoin also stops and starts it. Otherwise
// the member must be stopped. Unless o.Yes is set, Rejoin calls confirm before the first change.
func Rejoin(ctx context.Context, c *config.Config, o RejoinOptions, out Printer, confirm func() (bool, error)) error {
	r := &rejoin{
		Printer: out, options: o, maxLearners: c.Cluster.MaxLearners, autopilot: c.Healing.Autopilot,
		spare: c.Healing.Spare, tieBreaker: c.Healing.LeaderPriority == 0,
		dataDir: c.Member.DataDir, walDir: c.Member.WALDir, confirmed: confirm, now: time.Now,
		local: localMember{socket: c.Listen.Local}, supervisor: rejoinSupervisor(ctx, c, o, out),
	}
	r.mayLeave = func(ctx context.Context, next []member.Member) error {
		local := localState{id: r.old.ID, cluster: r.old.Cluster, members: r.old.Members, running: r.running}
		return partialSetup(c).checkMayLeave(ctx, local, next)
	}
	peers, err := daemon.NewPeerClient(c)
	// An error is not fatal, because the peer certificate may be readable only by the service.
	if err == nil {
		defer peers.Close()
	}
	if err := r.inspect(ctx, c, peers); err != nil {
		return withRootHint(err)
	}
	defer func() { r.old.Release() }()
	for _, fault := range r.old.Errors {
		r.Printf("cannot %v", fault)
	}
	for _, seed := range c.Cluster.Initial.Seeds() {
		r.initial = append(r.initial, member.Member{Name: seed.Name, PeerURLs: seed.PeerURLs})
	}
	r.reinspect = func(ctx context.Context) error { return r.inspect(ctx, c, peers) }
	if c.PeerTLS.CertFile == filepath.Join(c.Member.DataDir, pki.TLSDirectory, pki.PeerFile) {
		return rejoinWithCA(ctx, c, r, r.old.Members)
	}
	if !r.supervisor.isManual() && lostAddress(c) {
		return fmt.Errorf("nothing was changed: %s configures member %s at %s, which is not an address of this host; "+
			"change the name and the URLs in it",
			c.File, c.Member.Name, configuredAddress(c))
	}
	endpoints := o.Endpoints
	if len(endpoints) == 0 {
		endpoints, err = findEndpoints(ctx, c, r.old.Members, r.self)
		if err != nil {
			return err
		}
	}
	own := config.URLStrings(c.Advertise.Client)
	if rest := slices.DeleteFunc(slices.Clone(endpoints), func(e string) bool { return slices.Contains(own, e) }); len(rest) > 0 {
		endpoints = rest
	}
	others, err := dialOneCluster(ctx, o.Credentials, endpoints, c)
	if err != nil {
		return withAdvice(err)
	}
	defer others.close()
	others.peers = peers
	r.cluster = others
	return r.run(ctx)
}

// inspect finds the member's data and its identity. peers may be nil.
func (r *rejoin) inspect(ctx context.Context, c *config.Config, peers *peer.Client) error {
	layout := bootstrap.Options{DataDir: c.Member.DataDir, WALDir: c.Member.WALDir}
	old, err := bootstrap.Inspect(layout)
	r.running = false
	r.serving = false
	// A member that fails at every start holds the lock only briefly.
	until := time.Now().Add(startAttempt)
	for ; errors.Is(err, datadir.ErrHeld) && !r.supervisor.isManual(); old, err = bootstrap.Inspect(layout) {
		state := r.supervisor.state(ctx)
		late := time.Now().After(until)
		if state == "active" || state == "activating" && late {
			old = inspectRunning(ctx, c, layout, peers)
			r.running = true
			r.serving = state == "active"
			err = nil
			break
		}
		if late || clock.Sleep(ctx, startAttempt/50) != nil {
			break
		}
	}
	if err != nil {
		return err
	}
	if r.old != nil {
		r.old.Release()
	}
	r.old = old
	r.self = identity{ID: r.old.ID, Cluster: r.old.Cluster, Name: c.Member.Name, PeerURLs: config.URLStrings(c.Advertise.Peer)}
	r.self.Addresses, _ = listen.HostAddresses() // On error, the host is assumed not to have moved.
	for _, m := range r.old.Members {
		if m.ID == r.self.ID {
			r.self.Recorded = m.PeerURLs
		}
	}
	if earlier, err := bootstrap.ReadRejoin(c.Member.DataDir); err == nil && earlier != nil {
		r.self.NewID = earlier.Member
	}
	return nil
}

// rejoinSupervisor chooses systemd only if a packaged service runs the member that c configures, and this
// process can control that service.
func rejoinSupervisor(ctx context.Context, c *config.Config, o RejoinOptions, out Printer) supervisor {
	packaged, ok := units.ServiceOf(c.File)
	if o.NoStart || !ok || os.Geteuid() != 0 || !describesMember(c) {
		return manualSupervisor{}
	}
	p, err := units.Show(ctx, packaged.Name(), "LoadState", "InvocationID")
	// A command that runs inside the unit cannot stop the unit, because it would wait for its own
	// exit.
	invocation := os.Getenv("INVOCATION_ID")
	isInsideUnit := invocation != "" && invocation == p.Get("InvocationID")
	if err != nil || p.Get("LoadState") != "loaded" || isInsideUnit {
		return manualSupervisor{}
	}
	return systemdSupervisor{Printer: out, unit: packaged.Name(), file: c.File}
}

// describesMember reports whether c's file alone, without flags and variables, configures the same
// member.
func describesMember(c *config.Config) bool {
	if c.File == "" {
		return false
	}
	file, err := config.LoadForTools([]string{"--config-file=" + c.File}, nil, bounded.ReadConfig)
	if err != nil {
		return false
	}
	hasSameData := file.Member.DataDir == c.Member.DataDir && file.Member.WALDir == c.Member.WALDir
	hasSameURLs := member.SameURLs(config.URLStrings(file.Advertise.Peer), config.URLStrings(c.Advertise.Peer))
	return hasSameData && hasSameURLs && file.Member.Name == c.Member.Name
}

// inspectRunning describes a running member, whose database is locked. peers may be nil.
func inspectRunning(ctx context.Context, c *config.Config, layout bootstrap.Options, peers *peer.Client) *bootstrap.OldMember {
	old := &bootstrap.OldMember{Paths: []string{layout.Paths().Member}}
	if layout.WALDir != "" {
		old.Paths = append(old.Paths, layout.WALDir)
	}
	if id, err := wal.IdentityOf(layout.Paths().Log); err == nil {
		old.ID = member.ID(id.Member)
		old.Cluster = member.ClusterID(id.Cluster)
	}
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	if peers != nil {
		own := daemon.AtCurrentAddress(c).Advertise.Peer[0].String()
		if report, err := peers.Report(ctx, own); err == nil && report.Cluster == old.Cluster {
			old.Members = report.Members
			old.Revision = report.History.Applied.Revision
			return old
		}
	}
	if local := (localMember{c.Listen.Local}); local.isRunning() {
		old.Members, _ = local.knownMembers(ctx) // empty on error
	}
	return old
}

// findEndpoints returns the client URLs of the other members. It takes them from the local data if
// possible, and otherwise asks the members listed in initial-cluster.
func findEndpoints(ctx context.Context, c *config.Config, known []member.Member, self identity) ([]string, error) {
	if urls := otherEndpoints(known, self); len(urls) > 0 {
		return urls, nil
	}
	reported, err := daemon.QueryInitialCluster(ctx, c, self.Cluster)
	if urls := otherEndpoints(reported, self); len(urls) > 0 {
		return urls, nil
	}
	return nil, fmt.Errorf("cannot find the other members in the data directory or through their peer URLs (%w); "+
		"specify their client URLs with --endpoints",
		cmp.Or(err, errors.New("no other member has started")))
}

// identity describes the member being replaced.
type identity struct {
	ID        member.ID // from the WAL; 0 if unknown
	Cluster   member.ClusterID
	Name      string
	PeerURLs  []string  // from the configuration
	Addresses []string  // the host's IP addresses
	Recorded  []string  // the peer URLs in the stored member list; empty if unknown
	NewID     member.ID // the ID under which an earlier run added the member; 0 if none or unknown
}

// isAt reports whether m has this member's configured or recorded peer URLs.
func (id *identity) isAt(m *member.Member) bool {
	return member.SameURLs(m.PeerURLs, id.PeerURLs) || member.SameURLs(m.PeerURLs, id.Recorded)
}

// reachedAt returns the peer URLs with which to add the member again. It prefers the URLs in the
// member list (known), because the configuration may predate a "member update". It returns the
// configured URLs if the member list has none, or if the host has moved to the configured address.
func (id identity) reachedAt(known []string) []string {
	hasMoved := slices.ContainsFunc(id.PeerURLs, id.hasAddress) && !slices.ContainsFunc(known, id.mayHaveAddress)
	if len(known) == 0 || hasMoved {
		return id.PeerURLs
	}
	return known
}

func (id identity) hasAddress(peerURL string) bool {
	return slices.Contains(id.Addresses, parseURL(peerURL).Hostname())
}

// isLocal reports whether any of the URLs leads to this host.
func (id identity) isLocal(ctx context.Context, peerURLs []string) bool {
	return slices.ContainsFunc(peerURLs, func(text string) bool {
		found, _ := net.DefaultResolver.LookupHost(ctx, parseURL(text).Hostname()) // empty on error
		return slices.ContainsFunc(found, func(ip string) bool { return slices.Contains(id.Addresses, ip) || net.ParseIP(ip).IsLoopback() })
	})
}

// mayHaveAddress is like hasAddress, but also returns true for a DNS name, which may have followed
// the host to a new address.
func (id identity) mayHaveAddress(peerURL string) bool {
	return net.ParseIP(parseURL(peerURL).Hostname()) == nil || id.hasAddress(peerURL)
}

// otherEndpoints returns the client URLs of all members except self.
func otherEndpoints(members []member.Member, self identity) (urls []string) {
	for _, m := range members {
		if m.ID != self.ID && !self.isAt(&m) {
			urls = append(urls, m.ClientURLs...)
		}
	}
	return urls
}
