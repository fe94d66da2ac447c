package main

import (
	"context"
	"errors"
	"net"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// One client in burstOneIn also watches burstKeys, whose values together are twice what kvd queues for a stream.
const burstOneIn = 10

var burstKeys = space{prefix: "/burst/", n: 256, bytes: 32 << 10}

// readGate keeps connections from reading while it is locked, as if their clients were suspended.
type readGate struct{ sync.RWMutex }

func (g *readGate) dialOption() grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil {
			return nil, err
		}
		return gatedConn{conn, g}, nil
	})
}

type gatedConn struct {
	net.Conn
	gate *readGate
}

func (c gatedConn) Read(b []byte) (int, error) {
	c.gate.RLock()
	c.gate.RUnlock() //nolint:staticcheck // The lock only waits for the gate.
	return c.Conn.Read(b)
}

func (f *fleet) watchBurst() error {
	for i := 0; i < len(f.clients); i += burstOneIn {
		if err := f.watch(f.clients[i], burstKeys.prefix, clientv3.WithPrefix()); err != nil {
			return err
		}
	}
	return nil
}

// fillSinks writes burstKeys while the fleet reads nothing.
func (s *fleetServers) fillSinks(ctx context.Context) error {
	writer, err := clientv3.New(s.configFor(s.cluster.members...))
	if err != nil {
		return err
	}
	defer writer.Close()
	s.beginProfiles(ctx, s.cluster.members...)
	s.reads.Lock()
	defer s.reads.Unlock()
	for i := range burstKeys.n {
		if _, err := writer.Put(ctx, string(burstKeys.key(i)), string(burstKeys.value(i))); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	_, err = s.cluster.members[0].await(ctx, 50*time.Millisecond, s.checkUnsynced)
	return err
}

// checkUnsynced returns an error unless a member has a watcher that lags.
func (s *fleetServers) checkUnsynced(ctx context.Context) error {
	for _, p := range s.cluster.members {
		if n, err := scrape(ctx, p.ClientURL+"/metrics", "etcd_debugging_mvcc_slow_watcher_total"); err != nil || n > 0 {
			return err
		}
	}
	return errors.New("the burst has made no watcher unsynced")
}
