package robust

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// applications runs one client for each managed host of a cluster. Each client writes and watches on its host. A
// request may fail only if its member was stopped meanwhile. No request is retried silently.
type applications struct {
	t     *testing.T
	hosts []*managed
	space string                     // their keys begin with it
	files atomic.Pointer[tls.Config] // how they connect; nil: in plain text
	ended context.Context
	stop  context.CancelFunc
	end   context.CancelFunc // of the watches
	done  sync.WaitGroup

	mu    sync.Mutex
	acked map[string]bool
	seen  []map[string]bool // by the watch at each host
}

// exportedTLSConfig returns the TLS configuration for the files of "kvctl cluster certificates --export".
func exportedTLSConfig(t *testing.T, dir string) *tls.Config {
	t.Helper()
	pair := testkit.Value(tls.LoadX509KeyPair(filepath.Join(dir, "root.crt"), filepath.Join(dir, "root.key")))(t)
	text := testkit.Value(os.ReadFile(filepath.Join(dir, "ca.crt")))(t)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(text)
	return &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots}
}

// startApplications starts sending requests to the hosts.
func startApplications(t *testing.T, hosts []*managed, files *tls.Config) *applications {
	t.Helper()
	p := &applications{t: t, hosts: hosts, space: fmt.Sprintf("program/%d/", time.Now().UnixNano()), acked: map[string]bool{}}
	p.files.Store(files)
	p.ended, p.stop = context.WithCancel(context.Background())
	watching, end := context.WithCancel(context.Background())
	p.end = end
	for i := range hosts {
		p.seen = append(p.seen, map[string]bool{})
		p.done.Go(func() { p.write(i) })
		p.done.Go(func() { p.watch(watching, i) })
	}
	t.Cleanup(func() { p.stop(); p.end(); p.done.Wait() })
	return p
}

// connection is a client's connection to a host, with the certificate files that the client had at the time.
type connection struct {
	*grpc.ClientConn
	by *tls.Config
}

// connect returns the connection, or another one if there are new files.
func (p *applications) connect(host *managed, c *connection) *connection {
	files := p.files.Load()
	if c != nil && c.by == files {
		return c
	}
	if c != nil {
		c.Close()
	}
	security := insecure.NewCredentials()
	if files != nil {
		security = credentials.NewTLS(files)
	}
	conn, err := grpc.NewClient("passthrough:///127.0.0.1:"+host.ClientPort, grpc.WithTransportCredentials(security),
		grpc.WithDisableRetry(), oracle.FastReconnect(), grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))
	if err != nil {
		panic(err) // it does not connect yet
	}
	return &connection{conn, files}
}

func (p *applications) write(at int) {
	host := p.hosts[at]
	var c *connection
	for n := 0; p.ended.Err() == nil; n++ {
		c = p.connect(host, c)
		key, before := fmt.Sprintf("%s%d/%d", p.space, at, n), host.disturbances.Load()
		err := p.put(c, key)
		switch {
		case err == nil:
			p.mu.Lock()
			p.acked[key] = true
			p.mu.Unlock()
		case !host.mayFail(before):
			p.t.Errorf("a write by %s has failed: %v", host.Name, err)
		}
		time.Sleep(10 * time.Millisecond) // certificates are tested, not the machine
	}
	if c != nil {
		c.Close()
	}
}

// put writes a key. Members that get no processor for seconds, as on a machine where much else runs, are
// asked twice more: those that a certificate has cut off will not answer then either.
func (p *applications) put(c *connection, key string) error {
	for tries := 1; ; tries++ {
		ctx, cancel := context.WithTimeout(context.Background(), recoveryTimeout)
		_, err := pb.NewKVClient(c).Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte("v")})
		cancel()
		if err == nil || tries == 3 || !strings.Contains(err.Error(), "etcdserver: request timed out") {
			return err
		}
		p.t.Logf("the write of %s is tried again: %v", key, err)
	}
}

// watch watches the keys of all clients. It resumes if the member was stopped, or has closed a connection
// whose certificate the client has replaced.
func (p *applications) watch(ctx context.Context, at int) {
	host, last := p.hosts[at], int64(0)
	for ctx.Err() == nil {
		before := host.disturbances.Load()
		c := p.connect(host, nil)
		err := p.follow(ctx, c, at, &last)
		c.Close()
		dismissed := c.by != p.files.Load() && strings.Contains(err.Error(), "graceful_stop")
		if ctx.Err() == nil && !host.mayFail(before) && !dismissed {
			p.t.Errorf("a watch at %s has ended: %v", host.Name, err)
			return
		}
	}
}

func (p *applications) follow(ctx context.Context, c *connection, at int, last *int64) error {
	stream, err := pb.NewWatchClient(c).Watch(ctx)
	if err != nil {
		return err
	}
	if err := stream.Send(oracle.Watch(&pb.WatchCreateRequest{
		Key: []byte(p.space), RangeEnd: []byte("program0"), StartRevision: *last + 1,
	})); err != nil {
		return err
	}
	for {
		r, err := stream.Recv()
		if err != nil {
			return err
		}
		p.mu.Lock()
		for _, e := range r.Events {
			if e.Type != mvccpb.Event_PUT || e.Kv.ModRevision <= *last || p.seen[at][string(e.Kv.Key)] {
				p.t.Errorf("the watch at %s receives %v after revision %d", p.hosts[at].Name, e, *last)
			}
			*last, p.seen[at][string(e.Kv.Key)] = e.Kv.ModRevision, true
		}
		p.mu.Unlock()
	}
}

// missing returns how many acknowledged writes are not in seen.
func (p *applications) missing(seen map[string]bool) (n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for key := range p.acked {
		if !seen[key] {
			n++
		}
	}
	return n
}

// finish stops the clients, and checks that each acknowledged write is on each member and in each watch.
func (p *applications) finish() {
	p.t.Helper()
	p.stop()
	for i, host := range p.hosts {
		if err := testkit.RetryFor(recoveryTimeout, func(ctx context.Context) error {
			c := p.connect(host, nil)
			defer c.Close()
			r, err := pb.NewKVClient(c).Range(ctx, &pb.RangeRequest{Key: []byte(p.space), RangeEnd: []byte("program0"), KeysOnly: true})
			if err != nil {
				return err
			}
			stored := map[string]bool{}
			for _, kv := range r.Kvs {
				stored[string(kv.Key)] = true
			}
			if lost, unseen := p.missing(stored), p.missing(p.seen[i]); lost+unseen > 0 {
				return fmt.Errorf("of %d acknowledged writes %d are lost, and %d were not watched", len(p.acked), lost, unseen)
			}
			return nil
		}); err != nil {
			p.t.Errorf("%s: %v", host.Name, err)
		}
	}
	p.end()
	p.done.Wait()
	p.t.Logf("%d acknowledged writes", len(p.acked))
}

// waitWrites waits until each client has completed more writes.
func (p *applications) waitWrites() {
	p.t.Helper()
	count := func() int { p.mu.Lock(); defer p.mu.Unlock(); return len(p.acked) }
	before := count()
	testkit.Eventually(p.t, "the programs write", func() bool { return count()-before >= 10*len(p.hosts) })
}
