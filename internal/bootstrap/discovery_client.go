package bootstrap

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"kvd/internal/base/pemfile"
	"kvd/internal/transport/httpproxy"
)

// maxRegistryBytes is the maximum size of a response from the registry.
const maxRegistryBytes = 8 << 20

// discoveryClient implements registry with an etcd client.
type discoveryClient struct {
	client  *clientv3.Client
	timeout time.Duration // per request
}

// dial creates a client for the discovery service. The service has to be reachable at this point
// only if a login is required.
func (d Discovery) dial(ctx context.Context, secure *tls.Config) (*discoveryClient, error) {
	user, password := d.User, d.Password
	if password == "" {
		user, password, _ = strings.Cut(user, ":")
	}
	c := clientv3.Config{
		Context:              ctx,
		Endpoints:            d.Endpoints,
		DialTimeout:          d.DialTimeout,
		DialKeepAliveTime:    d.KeepAliveTime,
		DialKeepAliveTimeout: d.KeepAliveTimeout,
		MaxCallRecvMsgSize:   maxRegistryBytes,
		TLS:                  secure,
		Username:             user,
		Password:             password,
		Logger:               zap.NewNop(), // this package does its own logging
	}
	if dial := httpproxy.GRPCDialer(d.Endpoints...); dial != nil {
		c.DialOptions = []grpc.DialOption{grpc.WithContextDialer(dial)}
	}
	client, err := clientv3.New(c)
	if err != nil {
		return nil, fmt.Errorf("connect to the discovery service: %w", err)
	}
	return &discoveryClient{client, d.RequestTimeout}, nil
}

// secure returns the TLS configuration, or nil if TLS is disabled.
func (d Discovery) secure() (*tls.Config, error) {
	files := d.CertFile != "" || d.KeyFile != "" || d.CAFile != ""
	if !files && d.InsecureTransport && !d.InsecureSkipVerify {
		return nil, nil
	}
	c := &tls.Config{MinVersion: tls.VersionTLS12, InsecureSkipVerify: d.InsecureSkipVerify} // the operator asked for it
	if d.CertFile != "" || d.KeyFile != "" {
		pair, err := pemfile.ReadKeyPair(d.CertFile, d.KeyFile)
		if err != nil {
			return nil, fmt.Errorf("discovery-cert: %w", err)
		}
		c.Certificates = []tls.Certificate{pair}
	}
	if d.CAFile != "" {
		roots, err := pemfile.ReadRoots(d.CAFile)
		if err != nil {
			return nil, fmt.Errorf("discovery-cacert: %w", err)
		}
		c.RootCAs = roots
	}
	return c, nil
}

func (c *discoveryClient) close() { c.client.Close() }

func (c *discoveryClient) value(ctx context.Context, key string) (string, bool, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	response, err := c.client.Get(ctx, key)
	if err != nil || len(response.Kvs) == 0 {
		return "", false, err
	}
	return string(response.Kvs[0].Value), true, nil
}

func (c *discoveryClient) list(ctx context.Context, prefix string) ([]entry, int64, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	response, err := c.client.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return nil, 0, err
	}
	rows := make([]entry, 0, len(response.Kvs))
	for _, kv := range response.Kvs {
		rows = append(rows, entry{string(kv.Key), string(kv.Value), kv.CreateRevision})
	}
	return rows, response.Header.GetRevision(), nil
}

func (c *discoveryClient) put(ctx context.Context, key, value string) error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	_, err := c.client.Put(ctx, key, value)
	return err
}

func (c *discoveryClient) remove(ctx context.Context, key string) error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	_, err := c.client.Delete(ctx, key)
	return err
}

func (c *discoveryClient) changed(ctx context.Context, prefix string, after int64) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // cancels the watch
	for response := range c.client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(after+1)) {
		if err := response.Err(); err != nil {
			return err
		}
		if len(response.Events) > 0 {
			return nil
		}
	}
	return errors.New("the watch was closed")
}
