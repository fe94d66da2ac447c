package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const natsName = "nats"

func natsConfigFile(p *process) string     { return filepath.Join(p.dir, "nats.conf") }
func natsArgs(p *process, _ bool) []string { return []string{"--config", natsConfigFile(p)} }

// configureNATS writes each member's configuration. By default, JetStream would acknowledge
// writes without syncing them.
func configureNATS(c *cluster) error {
	var routes []string
	for _, p := range c.members {
		routes = append(routes, fmt.Sprintf("%q", "nats://"+p.peerAddr()))
	}
	for _, p := range c.members {
		config := fmt.Sprintf("server_name: %q\nlisten: %q\njetstream { store_dir: %q, sync_interval: always }\n",
			p.Name, p.addr, p.DataDir)
		if len(c.members) > 1 {
			config += fmt.Sprintf("cluster { name: bench, listen: %q, routes: [%s] }\n", p.peerAddr(), strings.Join(routes, ", "))
		}
		if err := os.WriteFile(natsConfigFile(p), []byte(config), 0o600); err != nil {
			return err
		}
	}
	return nil
}

// natsClient uses one key-value bucket in files, with a replica on each member.
type natsClient struct {
	conn   *nats.Conn
	bucket jetstream.KeyValue // set by prepare
}

func connectNATS(addr string) (kvClient, error) {
	conn, err := nats.Connect("nats://"+addr, nats.NoReconnect())
	return &natsClient{conn: conn}, err
}

func (c *natsClient) prepare(ctx context.Context, members int) error {
	streams, err := jetstream.New(c.conn)
	if err != nil {
		return err
	}
	c.bucket, err = streams.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: "bench", Storage: jetstream.FileStorage, Replicas: members})
	return err
}

func (c *natsClient) create(ctx context.Context, key string, value []byte) error {
	return c.put(ctx, key, value)
}

func (c *natsClient) put(ctx context.Context, key string, value []byte) error {
	_, err := c.bucket.Put(ctx, key, value)
	return err
}

func (c *natsClient) get(ctx context.Context, key string) ([]byte, error) {
	entry, err := c.bucket.Get(ctx, key)
	if err != nil {
		return nil, err
	}
	return entry.Value(), nil
}

func (c *natsClient) close() { c.conn.Close() }
