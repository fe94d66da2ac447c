package clients

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	// faultDuration lies between the third and the fourth attempt of a client that gives up on a
	// connection after gRPC's 20 s.
	faultDuration  = 50 * time.Second
	lateStart      = 20 * time.Second
	requestTimeout = 5 * time.Second
	sessionTTL     = 10 * time.Second

	// sessionPutInterval is so short that a put reaches a member that accepts requests only briefly.
	sessionPutInterval = 50 * time.Millisecond
	// A request is slower than with a control if it takes twice as long plus delayTolerance, or maxExtraDelay
	// longer. The latter allows for gRPC's backoff after faultDuration.
	delayTolerance = 2 * time.Second
	maxExtraDelay  = 30 * time.Second

	// idleTime exceeds the 5 s within which an idle Python client notices a closed connection.
	// A request before that may fail with either server.
	idleTime = 6 * time.Second

	stableLeader = "--election-timeout=5000"
)

var (
	activeRoles = []role{
		{name: "connected", connected: true, delay: idleTime},
		{name: "new"},
		{name: "late", delay: lateStart},
		{name: "reader", delay: idleTime / 2, reads: true},
		{name: "session", connected: true, holdsSession: true},
	}
	waitingRoles = []role{
		{name: "connected", connected: true, delay: idleTime, waits: true},
		{name: "new", waits: true},
		{name: "late", delay: lateStart, waits: true},
	}
)

type scenario struct {
	name      string
	inject    func(*cluster)
	restarted int // the number of members
	roles     []role
	args      []string
}

// needMatrix skips a test outside "make ci SUITE=load/clients", and returns the Python that has the current grpcio.
func needMatrix(t *testing.T) (python string) {
	python = os.Getenv("KVD_TEST_GRPC_PYTHON")
	if python == "" {
		testkit.SkipExpected(t, `"make ci SUITE=load/clients" runs it`)
	}
	return python
}

// matrixLibraries returns all libraries, or those that KVD_TEST_LIBRARIES matches.
func matrixLibraries(t *testing.T) []library {
	python := needMatrix(t)
	selected := testkit.Value(regexp.Compile(os.Getenv("KVD_TEST_LIBRARIES")))(t)
	libraries := append(commonLibraries(t), library{"python-current", []string{python, "testdata/driver.py"}})
	libraries = slices.DeleteFunc(libraries, func(l library) bool { return !selected.MatchString(l.name) })
	if selected.MatchString("java") {
		libraries = append(libraries, java(t))
	}
	if len(libraries) == 0 {
		t.Fatal("KVD_TEST_LIBRARIES matches no library")
	}
	return libraries
}

// TestNoClientDoesWorseThanAgainstTheControls runs each scenario on kvd, etcd and the previous kvd at the same time.
func TestNoClientDoesWorseThanAgainstTheControls(t *testing.T) {
	libraries := matrixLibraries(t)
	servers := []oracle.Binary{oracle.UnderTest(t), oracle.Etcd(t), oracle.Previous(t)}
	for _, s := range []scenario{
		{"isolated", (*cluster).restartIsolated, 1, activeRoles, nil},
		{"behind", (*cluster).restartBehind, 1, activeRoles, shortLog},
		{"all", (*cluster).restartAll, members, waitingRoles, nil},
	} {
		t.Run(s.name, func(t *testing.T) {
			results := make([][]result, len(servers))
			var runs sync.WaitGroup
			for i, bin := range servers {
				runs.Go(func() {
					t.Run(bin.Name, func(t *testing.T) { results[i] = s.measure(startCluster(t, bin, libraries, s.roles, s.args...)) })
				})
			}
			runs.Wait()
			if !slices.ContainsFunc(results, func(r []result) bool { return r == nil }) {
				s.compare(t, results[0], results[1], results[2])
			}
		})
	}
}

// A result is what one client has experienced.
type result struct {
	label                     string
	sent, failed, connections int
	firstError                error
	slowest                   time.Duration // of all requests, however they ended
	lostSessions              int
}

// schedule returns how many requests a client sends, at what interval, and with what timeout.
func (r role) schedule() (requests int, interval, timeout time.Duration) {
	switch {
	case r.waits:
		return 1, 0, 2 * faultDuration
	case r.holdsSession:
		return int(faultDuration / sessionPutInterval), sessionPutInterval, faultDuration
	}
	return int((faultDuration - r.delay).Seconds()), time.Second, requestTimeout
}

// measure has each client send its requests on schedule, whether or not its earlier ones have ended.
// That way, a client sends as many to each server.
func (s scenario) measure(c *cluster) []result {
	c.countConnections()
	s.inject(c)
	results := make([]result, len(c.clients))
	var mu sync.Mutex // guards the failures and delays in results
	var requests sync.WaitGroup
	for i, client := range c.clients {
		r := &results[i]
		sent, interval, timeout := client.schedule()
		*r = result{label: client.label, sent: sent}
		first := client.delay + time.Duration(i)*time.Second/time.Duration(len(c.clients)) // This avoids bursts.
		for n := range r.sent {
			requests.Go(func() {
				time.Sleep(first + time.Duration(n)*interval)
				began := time.Now()
				err := c.send(client, timeout)
				mu.Lock()
				defer mu.Unlock()
				r.slowest = max(r.slowest, time.Since(began))
				if err != nil {
					r.failed++
					r.firstError = cmp.Or(r.firstError, err)
				}
			})
		}
	}
	time.Sleep(faultDuration)
	if s.restarted == members {
		c.Net.Heal()
	}
	requests.Wait()
	for i, n := range c.connections() {
		results[i].connections = n
		if client := c.clients[i]; client.holdsSession && client.hasLostSession() {
			results[i].lostSessions = 1
		}
	}
	if s.restarted < members {
		ctx, cancel := context.WithTimeout(c.t.Context(), 2*time.Second)
		defer cancel()
		if status, _, _ := c.probe(ctx, 0, "/readyz/linearizable_read"); status == http.StatusOK {
			c.t.Error("the restarted member has caught up despite the fault")
		}
	}
	return results
}

// compare fails the test wherever kvd is worse than a control, and logs all results.
func (s scenario) compare(t *testing.T, kvd, etcd, previous []result) {
	var table strings.Builder
	table.WriteString("| Client | Requests | Failed | Connections | Slowest (s) | Lost sessions |\n| --- | --- | --- | --- | --- | --- |\n")
	for i, k := range kvd {
		e, p := etcd[i], previous[i]
		fmt.Fprintf(&table, "| %s | %d | %d / %d / %d | %d / %d / %d | %.1f / %.1f / %.1f | %d / %d / %d |\n",
			k.label, k.sent, k.failed, e.failed, p.failed, k.connections, e.connections, p.connections,
			k.slowest.Seconds(), e.slowest.Seconds(), p.slowest.Seconds(), k.lostSessions, e.lostSessions, p.lostSessions)
		if e.failed > 0 && strings.Contains(e.label, "round_robin") {
			t.Errorf("%s: fails with etcd too, so the machine is too busy for a comparison: %v", e.label, e.firstError)
		}
		for _, worse := range s.worse(k, e) {
			t.Errorf("%s is worse than with etcd: %s", k.label, worse)
		}
		if p.failed > k.failed { // Saving time or connections by failing requests was no advantage.
			p.slowest = k.slowest
			p.connections = k.connections
		}
		for _, worse := range s.worse(k, p) {
			t.Errorf("%s is worse than with the previous kvd: %s", k.label, worse)
		}
	}
	t.Logf("Each value is kvd / etcd / the previous kvd.\n%s", &table)
}

// worse returns in what a client's result is worse than with a control. It allows only for what differs between
// two runs of one server. If requests fail there, one more may expire just before the client moves on. And because
// gRPC randomizes its backoff, one more attempt to connect to each restarted member may fall into the measurement.
func (s scenario) worse(got, control result) (in []string) {
	if got.failed > control.failed+min(control.failed, 1) {
		in = append(in, fmt.Sprintf("%d failed requests instead of %d; the first: %v", got.failed, control.failed, got.firstError))
	}
	if limit := control.connections + s.restarted; got.connections > limit {
		in = append(in, fmt.Sprintf("%d connections instead of at most %d", got.connections, limit))
	}
	if got.slowest-control.slowest > min(control.slowest+delayTolerance, maxExtraDelay) {
		in = append(in, fmt.Sprintf("the slowest request took %.1f s instead of %.1f s", got.slowest.Seconds(), control.slowest.Seconds()))
	}
	if got.lostSessions > control.lostSessions {
		in = append(in, "its session has ended")
	}
	return in
}

func TestComparisonFindsEachKindOfHarm(t *testing.T) {
	s := scenario{restarted: 1}
	for _, harmed := range []result{{failed: 1}, {connections: 2}, {slowest: 3 * time.Second}, {lostSessions: 1}} {
		if worse := s.worse(harmed, result{}); len(worse) != 1 {
			t.Errorf("%+v is worse than no harm in %q, want one measure", harmed, worse)
		}
		if worse := s.worse(harmed, harmed); len(worse) != 0 {
			t.Errorf("%+v is worse than itself in %q", harmed, worse)
		}
	}
}

// TestRestartedMembersFailNoPatientClient is the sample of the matrix. It needs no idle machine,
// because the requests have long deadlines. With those, none fails against etcd.
func TestRestartedMembersFailNoPatientClient(t *testing.T) {
	libraries := commonLibraries(t)
	bin := oracle.UnderTest(t)
	t.Run("isolated", func(t *testing.T) {
		t.Parallel()
		c := startCluster(t, bin, libraries, []role{{name: "new"}}, stableLeader)
		c.restartIsolated()
		c.requireService(func() {})
	})
	t.Run("all", func(t *testing.T) {
		t.Parallel()
		c := startCluster(t, bin, libraries, []role{{name: "new", waits: true}}, stableLeader)
		c.restartAll()
		c.requireService(func() {
			time.Sleep(5 * time.Second) // The clients must not give up meanwhile.
			c.Net.Heal()
		})
	})
}

// requireService calls meanwhile, and waits until each client has had enough successes in a row to
// have used all of its connections. Any error fails the test, except the timeout with which a
// healthy member responds on a starved machine.
func (c *cluster) requireService(meanwhile func()) {
	deadline := time.Now().Add(testkit.Timeout)
	var clients sync.WaitGroup
	defer clients.Wait()
	for _, client := range c.clients {
		clients.Go(func() {
			for successes := 0; successes < 4*members; time.Sleep(250 * time.Millisecond) {
				switch err := c.send(client, testkit.Timeout); {
				case err == nil:
					successes++
				case strings.Contains(err.Error(), "etcdserver: request timed out") && time.Now().Before(deadline):
					successes = 0
				default:
					c.t.Errorf("%s: %v", client.label, err)
					return
				}
			}
		})
	}
	meanwhile()
}
