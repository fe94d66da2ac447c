package api

import (
	"context"
	"encoding/json"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"kvd/internal/limit/admission"
	"kvd/internal/limit/usage"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/member"
	"kvd/internal/transport/rpc"
)

// An account tracks one caller's resource usage on this member. A caller is a user or, for
// unauthenticated requests, the client's host. An account is safe for concurrent use.
type account struct {
	user, host string // exactly one is set

	// Totals since the account was created.
	calls          atomic.Int64 // requests, including stream messages
	received, sent atomic.Int64 // message bytes
	busy           atomic.Int64 // nanoseconds spent serving requests and applying their commands
	rejected       atomic.Int64 // requests rejected by role limits

	// Current usage.
	admission.Account
	connections atomic.Int64
	watchers    atomic.Int64
	watcherCost atomic.Int64
	leases      atomic.Int64

	writes   admission.RateLimiter
	liveness liveness
}

// idle reports whether the caller holds no resources.
func (a *account) idle() bool {
	return a.Idle() && a.connections.Load()|a.watchers.Load()|a.leases.Load() == 0
}

// Host names for accounts that have no IP address.
const (
	localHost  = "(local)"  // Unix socket and in-process clients
	otherHosts = "(others)" // all hosts beyond maxHosts
)

// maxHosts is the maximum number of hosts that have their own account.
const maxHosts = 8192

// accounts holds the accounts of all callers. The number of user accounts is bounded by the number
// of users.
type accounts struct {
	view         func() *state.View
	since        time.Time
	users, hosts sync.Map // name to *account
	hostCount    atomic.Int64
	rejections   rejections

	absent       func() int64  // counts unreachable voters, whose clients may have failed over to this member
	probeTimeout time.Duration // ping timeout for the connections of a caller that is at a limit
	nextProbe    atomic.Int64  // earliest time of the next probeWatchers round, in nanoseconds after since
}

// ofUser returns the account of a user. The user must exist.
func (as *accounts) ofUser(name string) *account {
	a, ok := as.users.Load(name)
	if !ok {
		a, _ = as.users.LoadOrStore(name, &account{user: name})
	}
	return a.(*account)
}

// ofPeer returns the account of a client's host.
func (as *accounts) ofPeer(p rpc.Peer) *account {
	host, _, err := net.SplitHostPort(p.Address())
	if err != nil {
		host = localHost
	}
	a, ok := as.hosts.Load(host)
	if ok {
		return a.(*account)
	}
	if as.hostCount.Load() >= maxHosts {
		host = otherHosts
	}
	if a, ok = as.hosts.LoadOrStore(host, &account{host: host}); !ok {
		as.hostCount.Add(1)
	}
	return a.(*account)
}

// each calls visit for every account, in no particular order.
func (as *accounts) each(visit func(*account)) {
	for _, m := range []*sync.Map{&as.users, &as.hosts} {
		for _, a := range m.Range {
			visit(a.(*account))
		}
	}
}

// prune removes the idle accounts of deleted users. It also removes idle host accounts once half of
// maxHosts is in use.
func (as *accounts) prune(users *auth.View) {
	as.rejections.prune(users)
	for name, a := range as.users.Range {
		if !users.Exists(name.(string)) && a.(*account).idle() {
			as.users.Delete(name)
		}
	}
	if as.hostCount.Load() < maxHosts/2 {
		return
	}
	for host, a := range as.hosts.Range {
		if a.(*account).idle() {
			as.hosts.Delete(host)
			as.hostCount.Add(-1)
		}
	}
}

// payer identifies the account that a request is charged to.
type payer struct {
	account *account
	conn    *connection // nil for an in-process request
}

// payerOf returns a payer that charges the request to the client's host. chargeUser later replaces
// the account if the caller is a user.
func (as *accounts) payerOf(ctx context.Context) payer {
	if conn, ok := rpc.ConnOf(ctx).(*connection); ok {
		return payer{conn.host, conn}
	}
	return payer{account: as.ofPeer(rpc.PeerOf(ctx))}
}

// chargeUser charges a request to the caller's user account, if the caller is a user. It returns an
// error if the connection would exceed the user's connection limit. It does not wait; see
// awaitConnection.
func (as *accounts) chargeUser(ctx context.Context, p *payer, who caller) error {
	if !who.known {
		return nil
	}
	if p.conn != nil {
		if a := p.conn.last.Load(); a != nil && a.user == who.name && p.conn.isChargedTo(a) {
			p.account = a
			return nil
		}
	}
	users := as.view().Users
	if !users.Exists(who.name) { // A certificate can contain any name.
		return nil
	}
	p.account = as.ofUser(who.name)
	if p.conn == nil {
		return nil
	}
	return p.conn.addUser(ctx, p.account, users.LimitsOf(who.name), as.absent)
}

// awaitConnection retries a failed chargeUser for as long as one of the user's other connections
// may turn out to be dead.
func (as *accounts) awaitConnection(ctx context.Context, p *payer, who caller) error {
	defer admission.BeginWait(ctx).End()
	return as.admit(ctx, p.account, 0, func() error { return as.chargeUser(ctx, p, who) })
}

// accountKey is the context key of a request's account.
type accountKey struct{}

// of returns the account that a request is charged to.
func (as *accounts) of(ctx context.Context) *account {
	if a, ok := ctx.Value(accountKey{}).(*account); ok {
		return a
	}
	if name := callerOf(ctx).name; as.view().Users.Exists(name) {
		return as.ofUser(name)
	}
	return as.payerOf(ctx).account
}

// callers returns the usage of all callers, busiest first.
func (as *accounts) callers() []usage.Caller {
	callers := []usage.Caller{}
	as.each(func(a *account) {
		callers = append(callers, usage.Caller{
			User:          a.user,
			Host:          a.host,
			Calls:         a.calls.Load(),
			ReceivedBytes: a.received.Load(),
			SentBytes:     a.sent.Load(),
			BusySeconds:   time.Duration(a.busy.Load()).Seconds(),
			Connections:   a.connections.Load(),
			Watches:       a.watchers.Load(),
			Leases:        a.leases.Load(),
			Rejected:      a.rejected.Load(),
			MemoryBytes:   a.Bytes() + a.watcherCost.Load()*WatcherBytes,
		})
	})
	usage.Sort(callers)
	return callers
}

func (as *accounts) report(of member.ID) usage.Report {
	return usage.Report{Member: of.String(), Seconds: time.Since(as.since).Seconds(), Callers: as.callers()}
}

func registerUsage(d *dispatcher) {
	unary(d, rpc.Usage, decodeProto[emptypb.Empty], func(context.Context, *emptypb.Empty, []byte) (any, error) {
		report, err := d.commands.usageReport()
		if err != nil {
			return nil, err
		}
		encoded, err := json.Marshal(report)
		return wrapperspb.Bytes(encoded), err
	})
}

// callerMetrics exports the accounts of the busiest callers.
type callerMetrics struct {
	accounts   *accounts
	maxCallers int
	families   []callerFamily
}

type callerFamily struct {
	desc  *prometheus.Desc
	kind  prometheus.ValueType
	value func(usage.Caller) float64
}

func newCallerMetrics(all *accounts, maxCallers int) *callerMetrics {
	m := &callerMetrics{accounts: all, maxCallers: maxCallers}
	add := func(name, help string, value func(usage.Caller) float64) {
		kind := prometheus.GaugeValue
		if strings.HasSuffix(name, "_total") {
			kind = prometheus.CounterValue
		}
		m.families = append(m.families, callerFamily{prometheus.NewDesc(name, help, []string{"user", "host"}, nil), kind, value})
	}
	add("kvd_caller_calls_total", "Requests from the caller, including stream messages.",
		func(c usage.Caller) float64 { return float64(c.Calls) })
	add("kvd_caller_received_bytes_total", "Bytes received from the caller.",
		func(c usage.Caller) float64 { return float64(c.ReceivedBytes) })
	add("kvd_caller_sent_bytes_total", "Bytes sent to the caller.",
		func(c usage.Caller) float64 { return float64(c.SentBytes) })
	add("kvd_caller_busy_seconds_total", "Time spent serving the caller's requests and applying its writes.",
		func(c usage.Caller) float64 { return c.BusySeconds })
	add("kvd_caller_connections", "Open gRPC connections of the caller.",
		func(c usage.Caller) float64 { return float64(c.Connections) })
	add("kvd_caller_watchers", "Active watchers of the caller.",
		func(c usage.Caller) float64 { return float64(c.Watches) })
	add("kvd_caller_leases", "Active leases that this member has granted to the caller.",
		func(c usage.Caller) float64 { return float64(c.Leases) })
	add("kvd_caller_memory_bytes", "Memory used by the caller's requests, responses and watchers.",
		func(c usage.Caller) float64 { return float64(c.MemoryBytes) })
	return m
}

// Describe implements prometheus.Collector.
func (m *callerMetrics) Describe(to chan<- *prometheus.Desc) {
	for _, f := range m.families {
		to <- f.desc
	}
}

// Collect implements prometheus.Collector.
func (m *callerMetrics) Collect(to chan<- prometheus.Metric) {
	callers := m.accounts.callers()
	for _, c := range callers[:min(len(callers), m.maxCallers)] {
		for _, f := range m.families {
			// Names that are not valid UTF-8 are skipped.
			if series, err := prometheus.NewConstMetric(f.desc, f.kind, f.value(c), c.User, c.Host); err == nil {
				to <- series
			}
		}
	}
}
