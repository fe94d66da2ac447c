// Package doctor diagnoses a cluster from the outside, as a client. Survey collects the state of
// every member, and Examine turns that state into findings with remedies. The members may run kvd
// or etcd.
//
// The package never modifies the cluster, and has only the permissions of the Client that it is
// given. Its texts contain untrusted names, so callers must escape them for display.
package doctor

import (
	"context"
	"crypto/tls"
	"errors"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/health"
	"kvd/internal/health/remedy"
	"kvd/internal/limit/usage"
)

// Client defines how to connect and authenticate to the members. Its functions are called
// concurrently.
type Client struct {
	Endpoints      []string      // initial endpoints, used to discover the other members
	Timeout        time.Duration // for one round of requests
	HasCredentials bool          // the client has credentials
	// Passive keeps a survey from adding an entry to the Raft log while enough voters can write. Such
	// a survey can be repeated indefinitely, but misses faults that only a write reveals.
	Passive bool

	// Dial returns a client for endpoints, which the caller closes.
	Dial func(endpoints ...string) (*clientv3.Client, error)
	// Get sends an HTTP GET request for a path, such as /metrics, to an endpoint.
	Get func(ctx context.Context, endpoint, path string) (*http.Response, error)
	// Reach, if set, tries to connect to an endpoint and returns the error. A client from Dial
	// would retry until its deadline and hide the cause.
	CheckReachable func(ctx context.Context, endpoint string) error
	// TLS, if set, returns the client certificate to present at a client or peer URL. Without one,
	// the member would log a rejected handshake.
	TLS func(url string, peer bool) *tls.Config
	// Anonymous, if set, reports whether requests to an endpoint identify no user. A host's
	// certificate is not a user's.
	Anonymous func(endpoint string) bool
	// SendToPeer, if set, sends a request to a peer port with a member's credentials.
	SendToPeer func(url string, r *http.Request) (*http.Response, error)
	// Usage, if set, returns the resource usage at a member.
	Usage func(context.Context, *clientv3.Client) (usage.Report, error)
}

// Severity is how serious a finding is.
type Severity = health.Severity

// The severities, in increasing order.
const (
	OK      Severity = "ok"
	Note    Severity = "note"
	Warning          = health.Warning
	Problem          = health.Critical
)

// Finding is one result of a check. Every finding whose severity is not OK has a remedy.
type Finding struct {
	Severity Severity      `json:"severity"`
	Check    string        `json:"check"`
	Found    string        `json:"found"`
	Remedy   remedy.Remedy `json:"-"` // The caller renders it for its reader's shell.
	// CausedBy is set if the finding is a consequence of another one. The root cause is the closest
	// preceding finding without CausedBy, and the value is the name of that finding's check.
	CausedBy string `json:"caused_by,omitempty"`

	member    uint64 // the member that the finding is about; 0 if not recorded
	cause     cause
	essential bool // show the remedy even if the root cause is known
}

// report collects the findings of one check.
type report struct {
	check    string
	findings []Finding
	passed   string
}

const then = remedy.Then

// add appends a finding and returns a pointer to it, which is valid until the next call. advice holds the
// arguments of remedy.New.
func (r *report) add(s Severity, found string, advice ...any) *Finding {
	r.findings = append(r.findings, Finding{Severity: s, Check: r.check, Found: found, Remedy: remedy.New(advice...)})
	return &r.findings[len(r.findings)-1]
}

// passIfEmpty sets the passing finding, for the case that the check reports nothing else.
func (r *report) passIfEmpty(found string) { r.passed = found }

func (r *report) finish() []Finding {
	if len(r.findings) == 0 && r.passed != "" {
		r.add(OK, r.passed)
	}
	return r.findings
}

// Options selects the optional checks of Examine.
type Options struct {
	Hashes          bool   // compare data hashes, which makes every member read its whole database
	CertificateFile string // the client's own certificate, if it has one
}

// examination holds all input to the checks. The findings are a pure function of it.
type examination struct {
	*Cluster
	hasCredentials bool
	reads          map[uint64]readTime
	hashes         map[uint64]memberHash
	lists          map[uint64]string // see memberLists
	own            Validity          // of the client's own certificate
	ownErr         error
	limits         []usage.LimitUsage // nil unless the client may read them

	emptyKeyspace bool // the hashes differ, and no key exists at their revision
}

// Examine collects the additional data that the checks need from a surveyed cluster, and runs the
// checks.
func Examine(ctx context.Context, c *Client, cluster *Cluster, o Options) []Finding {
	e := examination{Cluster: cluster, hasCredentials: c.HasCredentials}
	// Skip members that cannot write, because these requests would time out on them.
	working := &Cluster{ID: cluster.ID, Auth: cluster.Auth, Members: cluster.filter((*Member).CanWrite)}
	if !cluster.logUnresponsive() {
		e.reads = queryMembers(working, func(m *Member) readTime { return timeRead(ctx, c, m, cluster.Auth.GetEnabled()) })
	}
	e.lists = e.memberLists(ctx, c)
	if o.Hashes {
		e.hashes = hashMembers(ctx, c, working)
		e.emptyKeyspace = hashesDiffer(e.hashes) && keyspaceIsEmpty(ctx, c, working, e.hashes)
		e.Cluster = cluster.withBlocked(e.hashes)
	}
	if c.Usage != nil && cluster.Auth.GetEnabled() {
		reports := queryMembers(working, func(m *Member) usage.Report { return c.usageAt(ctx, m) })
		e.limits = usage.SumLimits(slices.Collect(maps.Values(reports)))
	}
	if o.CertificateFile != "" {
		e.own, e.ownErr = ReadValidity(o.CertificateFile)
	}
	return e.diagnose()
}

// diagnose runs all checks. Checks that find causes run before checks that find their consequences.
// The problems that members report join the first entry for their check, which therefore needs no function.
func (e *examination) diagnose() (all []Finding) {
	seen := map[string]bool{}
	for _, check := range []struct {
		name string
		run  func(*report)
	}{
		{"endpoints", e.checkEndpoints},
		{"certificates", e.checkCertificates},
		{"disks", checkDisks},
		{"cpu", nil},
		{"dns", e.checkDNS},
		{"members", e.checkMembers},
		{"network", e.checkNetwork},
		{"dns", e.checkNamesOfDownMembers},
		{"replication", nil},
		{"quorum", e.checkQuorum},
		{"leader", e.checkLeader},
		{"writes", e.checkWrites},
		{"members", e.checkStatusErrors},
		{"self-healing", e.checkNotices},
		{"lag", e.checkLag},
		{"versions", e.checkVersions},
		{"versions", e.checkSupportedVersions},
		{"versions", e.checkTxnPermissions},
		{"versions", e.checkHeldVersion},
		{"membership", e.checkMemberLists},
		{"settings", e.checkSettings},
		{"restarts", e.checkRestarts},
		{"alarms", e.checkAlarms},
		{"space", e.checkSpace},
		{"limits", e.checkLimits},
		{"compaction", e.checkCompaction},
		{"data", e.checkData},
		{"backup", e.checkBackup},
		{"latency", e.checkLatency},
		{"watches", nil},
		{"clocks", e.checkClocks},
		{"authority", e.checkCA},
		{"access", e.checkAccess},
		{"audit", nil},
		{"addresses", e.checkAddresses},
	} {
		r := report{check: check.name}
		if check.run != nil {
			check.run(&r)
		}
		if !seen[check.name] {
			e.reportProblems(&r)
		}
		seen[check.name] = true
		all = append(all, r.finish()...)
	}
	return causesFirst(all)
}

// queryMembers calls query concurrently for every member that is up, and returns the results by
// member ID.
func queryMembers[T any](cluster *Cluster, query func(*Member) T) map[uint64]T {
	var mu sync.Mutex
	var queries sync.WaitGroup
	all := map[uint64]T{}
	for _, m := range cluster.up() {
		queries.Go(func() {
			result := query(m)
			mu.Lock()
			defer mu.Unlock()
			all[m.GetID()] = result
		})
	}
	queries.Wait()
	return all
}

// usageAt returns an empty report on an error. The request needs the root role, and other checks report a member that does
// not respond.
func (c *Client) usageAt(ctx context.Context, m *Member) (report usage.Report) {
	if !m.isKvd() {
		return report
	}
	client, err := c.Dial(m.Endpoint)
	if err != nil {
		return report
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	report, _ = c.Usage(ctx, client)
	return report
}

// readTime is the latency of a linearizable read on a member. It is zero for a learner.
type readTime struct {
	took time.Duration
	err  error
}

// timeRead measures three linearizable reads on a member and returns the median.
func timeRead(ctx context.Context, c *Client, m *Member, authEnabled bool) readTime {
	if m.GetIsLearner() {
		return readTime{}
	}
	client, err := c.Dial(m.Endpoint)
	if err != nil {
		return readTime{err: err}
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	var took []time.Duration
	for i := range 4 {
		began := time.Now()
		// MemberList is linearizable too. Unlike Get, it needs no permission, so it leaves no denial
		// in the metrics and the audit log.
		if c.Passive || authEnabled {
			_, err = client.MemberList(ctx)
		} else {
			_, err = client.Get(ctx, "health", clientv3.WithCountOnly())
		}
		if err != nil && !IsPermission(err) {
			return readTime{err: err}
		}
		if i > 0 { // an extra first read sets up the connection
			took = append(took, time.Since(began))
		}
	}
	slices.Sort(took)
	return readTime{took: took[1]}
}

// IsPermission reports whether err is an authorization error, so that the request might succeed as
// another user. This includes an unknown user, because a member's certificate does not name a user.
func IsPermission(err error) bool {
	return errors.Is(err, rpctypes.ErrPermissionDenied) || errors.Is(err, rpctypes.ErrUserEmpty) ||
		errors.Is(err, rpctypes.ErrUserNotFound)
}

// IsLearnerRejection reports whether a request was rejected because the member is a learner.
func IsLearnerRejection(err error) bool {
	return errors.Is(err, rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner))
}
