package cluster

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"

	"kvd/internal/sim/plan"
)

const (
	requestTimeout = 3 * time.Second
	// promptTimeout keeps a client that sends one request at a time from waiting out a fault.
	promptTimeout = 700 * time.Millisecond

	// markerKey is written once, while the cluster is set up.
	markerKey = "marker/written-during-setup"
	// Keys in the ledger are written once and never deleted.
	ledgerPrefix   = "ledger/"
	ledgerEnd      = "ledger0"
	ledgerKeyBytes = len(ledgerPrefix) + 8
	// Only keys with compoundPrefix share a revision or repeat a value. They sort after all other keys.
	compoundPrefix = "~"
)

// clients holds what the clients share. They can reach every member, even in a partition.
type clients struct {
	*world
	endpoints    map[*host]*endpoint
	certificate  tls.Certificate
	lastID       int // of a key or value
	bytesWritten int
	// nextFault fires when a step begins. Clients use it to act at the worst moment.
	nextFault broadcast
	// nextTerm fires when the first entry of a term is written.
	nextTerm broadcast
	// onCommand, if not nil, sees each command when the first member writes it.
	onCommand func(*pb.InternalRaftRequest)
}

// A broadcast wakes all goroutines that wait for it.
type broadcast struct{ fired chan struct{} }

func (b *broadcast) wait() <-chan struct{} {
	if b.fired == nil {
		b.fired = make(chan struct{})
	}
	return b.fired
}

func (b *broadcast) fire() {
	if b.fired != nil {
		close(b.fired)
		b.fired = nil
	}
}

// An endpoint is a connection to one host.
type endpoint struct {
	*grpc.ClientConn
	host  *host
	token string
}

func (c *clients) start() {
	if c.years > 0 {
		return
	}
	workloads := map[plan.Client]func(){
		plan.Transactions: c.runTransactions,
		plan.Watches:      c.runWatches,
		plan.Leases:       c.runLeases,
		plan.LongLeases:   c.runLongLeases,
		plan.Locks:        c.runLocks,
		plan.Balanced:     c.runBalanced,
		plan.Snapshots:    c.runSnapshots,
		plan.Compactions:  c.runCompactions,
		plan.Tokens:       c.runTokens,
		plan.Anonymous:    c.runAnonymous,
		plan.Permissions:  c.runPermissions,
		plan.Model:        c.runModel,
		plan.Services:     c.runServices,
		plan.JSON:         c.runJSON,
	}
	for _, kind := range c.setup.Clients {
		go workloads[kind]()
	}
	interval := 500 * time.Millisecond
	if slices.Contains(c.setup.Clients, plan.LongLeases) {
		interval = 3 * time.Second
	}
	go c.repeat(interval, func(ctx context.Context, e *endpoint) { c.writeLedger(ctx, e.host, pb.NewKVClient(e), 0) })
}

func (c *clients) faultBegan() { c.nextFault.fire() }

// sleep returns after a duration, or just after the next step has begun.
func (c *clients) sleep(duration time.Duration) {
	select {
	case <-time.After(duration):
	case <-c.nextFault.wait():
		time.Sleep(rand.N(300 * time.Millisecond))
	}
}

// repeat sends requests at random intervals of the given average. A request that hangs does not
// delay the next one.
func (c *clients) repeat(interval time.Duration, request func(context.Context, *endpoint)) {
	for {
		c.sleep(rand.N(2 * interval))
		go c.request(c.pickHost(), requestTimeout, request)
	}
}

// pickHost returns a random host. It prefers members that are starting, because that time is short.
func (c *clients) pickHost() *host {
	hosts := filter(c.hosts, func(h *host) bool { return h.isStarting() && c.now()-h.service.startedAt < 20*time.Second })
	if len(hosts) == 0 || rand.N(2) == 0 {
		hosts = filter(c.hosts, func(h *host) bool { return h.service.isRunning() })
	}
	if len(hosts) == 0 {
		return c.hosts[0]
	}
	return hosts[rand.N(len(hosts))]
}

// request calls f with a context that has a deadline and root's credentials.
func (c *clients) request(h *host, timeout time.Duration, f func(context.Context, *endpoint)) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	e := c.endpoint(h)
	if c.setup.Auth && !c.setup.BuiltInCA {
		if e.token == "" {
			e.token = c.logIn(ctx, e, "root", rootPassword)
		}
		ctx = withToken(ctx, e.token)
	}
	f(ctx, e)
}

// logIn returns "" if it fails.
func (c *clients) logIn(ctx context.Context, e *endpoint, user, password string) string {
	response, err := pb.NewAuthClient(e).Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: password})
	if err != nil {
		return ""
	}
	return response.Token
}

func withToken(ctx context.Context, token string) context.Context {
	if token == "" {
		return ctx
	}
	return metadata.NewOutgoingContext(ctx, metadata.Pairs(rpctypes.TokenFieldNameGRPC, token))
}

func (c *clients) endpoint(h *host) *endpoint {
	if c.endpoints[h] == nil {
		e := &endpoint{host: h}
		e.ClientConn = dial("passthrough:///"+h.Name, grpc.WithTransportCredentials(c.transport()),
			grpc.WithContextDialer(c.dialHost), grpc.WithUnaryInterceptor(e.forgetInvalidToken))
		if c.endpoints == nil {
			c.endpoints = map[*host]*endpoint{}
		}
		c.endpoints[h] = e
	}
	return c.endpoints[h]
}

func (e *endpoint) forgetInvalidToken(ctx context.Context, method string, request, response any,
	conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	err := invoke(ctx, method, request, response, conn, options...)
	if errors.Is(err, rpctypes.ErrGRPCInvalidAuthToken) || errors.Is(err, rpctypes.ErrGRPCAuthOldRevision) {
		e.token = ""
	}
	return err
}

func dial(target string, options ...grpc.DialOption) *grpc.ClientConn {
	conn, err := grpc.NewClient(target, append(options,
		quickReconnects(),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30), grpc.WaitForReady(true)),
	)...)
	if err != nil {
		panic(err) // The target or an option is invalid.
	}
	return conn
}

// quickReconnects lets a client reach a member while that is still starting.
func quickReconnects() grpc.DialOption {
	pauses := backoff.Config{BaseDelay: 200 * time.Millisecond, Multiplier: 1.5, Jitter: 0.2, MaxDelay: time.Second}
	return grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: 2 * time.Second})
}

// dialHost connects to the present address of the host with a name.
func (c *clients) dialHost(ctx context.Context, name string) (net.Conn, error) {
	h := c.hosts[slices.IndexFunc(c.hosts, func(h *host) bool { return h.Name == strings.TrimSuffix(name, ":2379") })]
	return new(net.Dialer).DialContext(ctx, "tcp", fmt.Sprint(h.address, ":2379"))
}

func (c *clients) transport() credentials.TransportCredentials {
	if !c.setup.BuiltInCA {
		return insecure.NewCredentials()
	}
	return credentials.NewTLS(c.tlsConfig())
}

func (c *clients) tlsConfig() *tls.Config {
	return &tls.Config{
		InsecureSkipVerify:   true, // The clients dial by name, and are not told of a new CA.
		CurvePreferences:     []tls.CurveID{tls.X25519},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &c.certificate, nil },
	}
}

func (c *clients) useCertificate(certificate, key []byte) bool {
	pair, err := tls.X509KeyPair(certificate, key)
	if err == nil {
		c.certificate = pair
	}
	return err == nil
}

// newValue returns a value that has not been used, padded to size with incompressible bytes.
func (c *clients) newValue(size int) []byte {
	c.lastID++
	value := fmt.Appendf(nil, "value %d", c.lastID)
	for len(value) < size {
		value = append(value, byte(rand.Uint32()))
	}
	c.bytesWritten += len(value) + 100
	return value
}

// An exchange is a request in progress. It attributes the response to a history.
type exchange struct {
	host    *host
	history *history
	// The rest describes the history when the request was sent.
	least             int64 // the highest revision that had been seen
	compacted         int64 // the highest revision of an acknowledged compaction
	quorum            int
	reconfiguredIndex uint64
}

func newExchange(h *host) exchange {
	x := exchange{host: h, history: h.history()}
	if x.history != nil {
		x.least = x.history.keys.revision
		x.compacted = x.history.keys.compacted
		x.quorum = x.history.knownQuorum()
		x.reconfiguredIndex = x.history.reconfiguredIndex
	}
	return x
}

// answeredBy reports whether a response comes from the member and the history that the request was
// meant for. Another member may have taken the address, or the host may have been recovered.
func (x exchange) answeredBy(header *pb.ResponseHeader) bool {
	return x.history != nil && x.host.history() == x.history && header.GetMemberId() == uint64(x.host.id())
}

// rejectedWith reports whether err is one of the given errors, and comes from the history that the
// request was meant for. An error has no header that would reveal another member at the host's address.
func (x exchange) rejectedWith(err error, rejections ...error) bool {
	w := x.host.world
	mayBeForeign := len(w.histories.all) > 1 && w.result.Counts[string(plan.SwapAddresses)] > 0
	isListed := slices.ContainsFunc(rejections, func(rejection error) bool { return errors.Is(err, rejection) })
	return isListed && x.history != nil && x.host.history() == x.history && !mayBeForeign
}

// requestIn is like request at a random host. It does nothing if that host is not in the history.
func (c *clients) requestIn(history *history, timeout time.Duration, f func(context.Context, *endpoint)) {
	c.request(c.pickHost(), timeout, func(ctx context.Context, e *endpoint) {
		if e.host.history() == history {
			f(ctx, e)
		}
	})
}

// exchangeWith begins an exchange in which only a response from this history counts.
func (h *history) exchangeWith(with *host) exchange {
	if with.history() != h {
		return exchange{host: with}
	}
	return newExchange(with)
}

// barrier makes a linearizable read, after which the member has applied all acknowledged writes. It
// returns nil unless the member responds promptly.
func (h *history) barrier(ctx context.Context, e *endpoint) *pb.ResponseHeader {
	ctx, cancel := context.WithTimeout(ctx, promptTimeout)
	defer cancel()
	x := h.exchangeWith(e.host)
	response, err := pb.NewKVClient(e).Range(ctx, &pb.RangeRequest{Key: []byte(markerKey)})
	if err != nil || !x.answeredBy(response.Header) {
		return nil
	}
	h.keys.complete(e.host, response.Header.Revision, x.least)
	return response.Header
}

func oneIn(n int) bool { return rand.N(n) == 0 }

func oneOf[T any](choices ...T) T { return choices[rand.N(len(choices))] }

// writeLedger puts a new key, and reports whether the write was acknowledged.
func (c *clients) writeLedger(ctx context.Context, h *host, kv pb.KVClient, size int) bool {
	value := c.newValue(size)
	key := fmt.Sprintf("%s%08d", ledgerPrefix, c.lastID)
	x := newExchange(h)
	response, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value})
	if err != nil || !x.answeredBy(response.Header) {
		return false
	}
	x.history.keys.complete(h, response.Header.Revision, x.least+1)
	x.history.keys.recordWrite(h, response.Header.Revision, []byte(key), value)
	x.history.acknowledge(x, key)
	return true
}

func (c *clients) writeConcurrently(h *host, count, size int) {
	c.request(h, 10*time.Second, func(ctx context.Context, e *endpoint) {
		var running sync.WaitGroup
		for range count {
			running.Go(func() { c.writeLedger(ctx, h, pb.NewKVClient(e), size) })
		}
		running.Wait()
	})
}

// populate writes the data that the cluster has before the first step.
func (c *clients) populate(h *host) {
	const valueBytes = 20_000
	put := func(ctx context.Context, e *endpoint) {
		kv := pb.NewKVClient(e)
		_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(markerKey), Value: c.newValue(0)})
		for written := 0; written < c.setup.DataBytes && err == nil; written += valueBytes {
			_, err = kv.Put(ctx, &pb.PutRequest{Key: fmt.Append(nil, "data/", written), Value: c.newValue(valueBytes)})
		}
		if err != nil {
			c.failf(plan.SetupFailed, "a write to %v has failed: %v", h, err)
		}
	}
	c.request(h, 2*time.Minute, put)
}
