package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/go-zookeeper/zk"

	"kvd/internal/base/clock"
	"kvd/internal/testkit"
)

const zookeeperName = "zookeeper"

func zookeeperArgs(p *process, _ bool) []string { return []string{filepath.Join(p.dir, "zoo.cfg")} }

// configureZooKeeper writes each member's configuration and ID. The timeouts are those of
// ZooKeeper's sample configuration.
func configureZooKeeper(c *cluster) error {
	common := "tickTime=2000\ninitLimit=10\nsyncLimit=5\nforceSync=yes\nadmin.enableServer=false\n"
	if len(c.members) > 1 {
		for i, p := range c.members {
			election, err := testkit.ReserveAddress()
			if err != nil {
				return err
			}
			_, port, err := net.SplitHostPort(election)
			if err != nil {
				return err
			}
			common += fmt.Sprintf("server.%d=%s:%s\n", i+1, p.peerAddr(), port)
		}
	}
	for i, p := range c.members {
		host, port, err := net.SplitHostPort(p.addr)
		if err != nil {
			return err
		}
		if err := os.MkdirAll(p.DataDir, 0o700); err != nil {
			return err
		}
		if err := os.WriteFile(filepath.Join(p.DataDir, "myid"), []byte(strconv.Itoa(i+1)), 0o600); err != nil {
			return err
		}
		config := fmt.Sprintf("%sdataDir=%s\nclientPortAddress=%s\nclientPort=%s\n", common, p.DataDir, host, port)
		if err := os.WriteFile(zookeeperArgs(p, false)[0], []byte(config), 0o600); err != nil {
			return err
		}
	}
	return nil
}

// zookeeperClient ignores contexts, as its library does. The session timeout ends a call
// that gets no response.
type zookeeperClient struct{ conn *zk.Conn }

func connectZooKeeper(addr string) (kvClient, error) {
	conn, _, err := zk.Connect([]string{addr}, 30*time.Second, zk.WithLogger(log.New(io.Discard, "", 0)))
	return zookeeperClient{conn}, err
}

func (c zookeeperClient) prepare(ctx context.Context, _ int) error {
	for c.conn.State() != zk.StateHasSession {
		if err := clock.Sleep(ctx, 10*time.Millisecond); err != nil {
			return fmt.Errorf("no session: %w", err)
		}
	}
	return nil
}

func (c zookeeperClient) create(_ context.Context, key string, value []byte) error {
	_, err := c.conn.Create(key, value, 0, zk.WorldACL(zk.PermAll))
	return err
}

func (c zookeeperClient) put(_ context.Context, key string, value []byte) error {
	const anyVersion = -1
	_, err := c.conn.Set(key, value, anyVersion)
	return err
}

func (c zookeeperClient) get(_ context.Context, key string) ([]byte, error) {
	value, _, err := c.conn.Get(key)
	return value, err
}

func (c zookeeperClient) close() { c.conn.Close() }
