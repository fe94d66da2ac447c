package clients

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	members    = 3
	clientHost = members // its index in the network
	serverName = "members.test"

	plaintextPort = 2379
	metricsPort   = 2381
	tlsPort       = 2382
)

// A role says when a client starts and what it sends.
type role struct {
	name      string
	connected bool          // it has used the cluster before the fault
	delay     time.Duration // from the restart until its first request
	reads     bool          // it makes serializable reads instead of puts
	waits     bool          // it sends one put that waits for a connection

	// holdsSession means that it holds a session from before the fault, and sends frequent puts with a long
	// deadline. Only etcd's Go client has this role, with its default policy.
	holdsSession bool
}

// A client is one channel to all members.
type client struct {
	role
	driver           driver
	label            string
	policy, security string
	hasLostSession   func() bool // nil unless it holds a session

	// port is used by this client only, so that the kernel can count its connections. The members'
	// hosts redirect it. A proxy would change what the client sees of a closed or silent port.
	port int
}

func (c *client) addresses() (all []string) {
	for i := range members {
		all = append(all, address(i, c.port))
	}
	return all
}

func address(member, port int) string {
	return net.JoinHostPort(oracle.MemberAddress(member), strconv.Itoa(port))
}

// A cluster has three members, and a client for each library, policy, security and role.
type cluster struct {
	*oracle.Cluster
	t       *testing.T
	ca      *testkit.CA
	clients []*client
	missed  int64 // a revision that the first member has missed
}

func startCluster(t *testing.T, bin oracle.Binary, libraries []library, roles []role, args ...string) *cluster {
	network := oracle.NewNetworkOf(t, members+1)
	c := &cluster{t: t, ca: testkit.NewCA(t)}
	c.Cluster = oracle.StartCluster(t, []oracle.Binary{bin}, oracle.ClusterOptions{
		Net: network, Args: args,
		Member: func(i int, o *oracle.Options) {
			cert := c.ca.Issue(o.Name, testkit.Hosts(serverName, oracle.MemberAddress(i)))
			o.SecondClientURL = "https://" + address(i, tlsPort)
			o.Args = append(o.Args, "--cert-file="+cert.CertFile, "--key-file="+cert.KeyFile,
				"--listen-metrics-urls=http://"+address(i, metricsPort))
		},
	})
	c.MoveLeader(1)
	for _, l := range libraries {
		c.addClients(l, roles)
	}
	script := "add table ip ports\nadd chain ip ports in { type nat hook prerouting priority 0; }\n"
	for _, client := range c.clients {
		to := map[string]int{"plaintext": plaintextPort, "tls": tlsPort}[client.security]
		script += fmt.Sprintf("add rule ip ports in tcp dport %d redirect to :%d\n", client.port, to)
	}
	for i := range members {
		network.Nft(i, script)
	}
	for _, client := range c.clients {
		if client.connected {
			testkit.Retry(t, "a put of "+client.label, func(context.Context) error { return client.driver.put(client, testkit.Timeout) })
		}
		if client.holdsSession {
			client.hasLostSession = oracle.HoldSession(t, client.driver.(*goDriver).connect(client), sessionTTL)
		}
	}
	return c
}

func (c *cluster) addClients(l library, roles []role) {
	const firstPort = 20000
	d := c.startDriver(l)
	for _, policy := range []string{"pick_first", "round_robin"} {
		for _, security := range []string{"plaintext", "tls"} {
			if l.name == "java" && security == "tls" { // Debian builds Netty without the JDK's ALPN, which gRPC needs.
				continue
			}
			for _, r := range roles {
				if r.holdsSession && (l.name != "go" || policy != "round_robin") {
					continue
				}
				c.clients = append(c.clients, &client{
					role: r, driver: d, policy: policy, security: security, port: firstPort + len(c.clients),
					label: strings.Join([]string{l.name, policy, security, r.name}, "/"),
				})
			}
		}
	}
}

// countConnections starts to count the completed TCP handshakes of each client.
func (c *cluster) countConnections() {
	script := oracle.InputChain("opened")
	for _, client := range c.clients {
		script += fmt.Sprintf("add rule inet opened in tcp sport %d tcp flags & (syn|ack) == syn|ack counter\n", client.port)
	}
	c.Net.Nft(clientHost, script)
}

// connections returns the counts in the order of the clients.
func (c *cluster) connections() (counts []int) {
	args := append(c.Net.Hosts[clientHost].Enter(), "nft", "list", "table", "inet", "opened")
	for _, match := range regexp.MustCompile(`packets (\d+)`).FindAllStringSubmatch(testkit.Output(c.t, args[0], args[1:]...), -1) {
		counts = append(counts, testkit.Value(strconv.Atoi(match[1]))(c.t))
	}
	return counts
}

// relaunch starts members again, and waits until they have loaded their data. It asks the metrics
// port, because a member does not respond on its client port before it has caught up.
func (c *cluster) relaunch(which ...int) {
	for _, i := range which {
		c.Members[i].Relaunch()
	}
	for _, i := range which {
		c.awaitMetric(i, "etcd_server_has_leader ")
	}
}

// awaitMetric waits until a line of member i's metrics has the prefix.
func (c *cluster) awaitMetric(i int, prefix string) {
	testkit.Retry(c.t, prefix, func(ctx context.Context) error {
		_, body, err := c.probe(ctx, i, "/metrics")
		if err == nil && !strings.Contains(body, "\n"+prefix) {
			err = fmt.Errorf("member %d has no such metric", i)
		}
		return err
	})
}

func (c *cluster) probe(ctx context.Context, i int, path string) (status int, body string, err error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address(i, metricsPort)+path, nil)
	if err != nil {
		return 0, "", err
	}
	dial := func(ctx context.Context, _, to string) (net.Conn, error) { return c.Members[i].Connect(ctx, to) }
	response, err := (&http.Transport{DialContext: dial, DisableKeepAlives: true}).RoundTrip(request)
	if err != nil {
		return 0, "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	return response.StatusCode, string(text), err
}

// missWrites kills the first member, which is also the clients' first address, and writes to the others.
func (c *cluster) missWrites(n int) {
	c.Kill(0)
	kv := c.Client(c.t, 1)
	for range n {
		testkit.Retry(c.t, "a put", func(ctx context.Context) error {
			response, err := kv.Put(ctx, rand.Text(), rand.Text())
			if err == nil {
				c.missed = response.Header.Revision
			}
			return err
		})
	}
	testkit.Retry(c.t, "the third member has the writes", func(ctx context.Context) error {
		_, err := c.Client(c.t, 2).Get(ctx, key, clientv3.WithCountOnly())
		return err
	})
}

// restartIsolated restarts the first member, which then cannot reach its peers.
func (c *cluster) restartIsolated() {
	c.missWrites(1)
	c.Net.Split([]int{0}, []int{1, 2})
	c.relaunch(0)
}

// shortLog makes a member need a snapshot after it has missed a few writes.
var shortLog = []string{"--snapshot-count=100", "--snapshot-catchup-entries=50"}

// restartBehind restarts the first member, which then receives heartbeats but not the snapshot
// that it needs. The cluster must run with shortLog.
func (c *cluster) restartBehind() {
	c.missWrites(400)
	c.Net.Nft(0, oracle.InputChain("large")+"add rule inet large in tcp dport 2380 meta length > 1000 drop\n")
	c.relaunch(0)
	c.awaitMetric(0, "etcd_server_has_leader 1")
}

// restartAll restarts all members, which cannot reach each other until the network is healed.
func (c *cluster) restartAll() {
	c.Kill(0, 1, 2)
	c.Net.Split([]int{0}, []int{1}, []int{2})
	c.relaunch(0, 1, 2)
}

// send makes one request. A read of the data from before the restart counts as a failure.
func (c *cluster) send(client *client, timeout time.Duration) error {
	if !client.reads {
		return client.driver.put(client, timeout)
	}
	revision, err := client.driver.read(client, timeout)
	if err == nil && revision < c.missed {
		return fmt.Errorf("stale read at revision %d, before %d", revision, c.missed)
	}
	return err
}
