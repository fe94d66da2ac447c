package compat

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// runGateway runs `gateway start` of a binary until the test ends.
func runGateway(t *testing.T, bin oracle.Binary, flags ...string) (address string) {
	t.Helper()
	address = testkit.FreeAddress(t)
	oracle.Launch(t, bin, oracle.Options{Name: "gateway", Proxy: oracle.ByFile, Args: append([]string{"gateway", "start", "--listen-addr=" + address}, flags...)})
	return address
}

// The gateways run with the same flags in front of both kvd and etcd. The member sees the client's
// certificate, and the client sees the member's.
func TestGatewaysPassTLSThrough(t *testing.T) {
	t.Parallel()
	a := testkit.NewCA(t)
	a.Issue("server", testkit.Hosts("127.0.0.1", "localhost"))
	var members []string
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		_, address := startSecure(t, bin,
			"--cert-file="+a.File("server.crt"), "--key-file="+a.File("server.key"), "--trusted-ca-file="+a.File("ca.crt"), "--client-cert-auth")
		members = append(members, address)
	}
	for _, member := range members {
		for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
			gateway := runGateway(t, bin, "--endpoints=https://"+member, "--trusted-ca-file="+a.File("ca.crt"), "--retry-delay=100ms")
			c := oracle.NewClient(t, clientv3.Config{Endpoints: []string{"https://" + gateway}, TLS: a.ClientConfig(a.Issue("visitor")), DialTimeout: answerWithin})
			watch := c.Watch(t.Context(), "key")
			value := fmt.Sprint("by ", bin.Name)
			if _, err := c.Put(t.Context(), "key", value); err != nil {
				t.Fatalf("through %s's: %v", bin.Name, err)
			}
			select {
			case heard := <-watch:
				if len(heard.Events) != 1 || string(heard.Events[0].Kv.Value) != value {
					t.Errorf("through %s's: heard %v, %v", bin.Name, heard.Events, heard.Err())
				}
			case <-time.After(answerWithin):
				t.Errorf("through %s's: nothing is heard", bin.Name)
			}
			outsider := a.ClientConfig() // the member requires a certificate
			if got := getOverTLS(t, "tcp", gateway, outsider); got != "refused" {
				t.Errorf("through %s's, without a certificate: %s", bin.Name, got)
			}
		}
	}
}

// Clients continue with the other members, and return to the member when it is back.
func TestGatewayFailsOverFromAStoppedMember(t *testing.T) {
	t.Parallel()
	bins := []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t), oracle.UnderTest(t)}
	cluster := oracle.StartCluster(t, bins, oracle.ClusterOptions{})
	var endpoints []string
	for _, m := range cluster.Members {
		endpoints = append(endpoints, strings.TrimPrefix(m.ClientURL, "http://"))
	}
	gateway := runGateway(t, oracle.UnderTest(t), "--endpoints="+strings.Join(endpoints, ","), "--retry-delay=50ms")
	c := oracle.NewClient(t, clientv3.Config{Endpoints: []string{"http://" + gateway}, DialTimeout: answerWithin})
	put := func(value string) {
		t.Helper()
		testkit.Must(t, testkit.RetryFor(answerWithin, func(ctx context.Context) error { _, err := c.Put(ctx, "key", value); return err }))
	}
	put("first")
	for i, m := range cluster.Members {
		m.Kill()
		put(fmt.Sprint("without ", i))
		m.Restart()
	}
	answer, err := c.Get(t.Context(), "key")
	if err != nil || len(answer.Kvs) != 1 || string(answer.Kvs[0].Value) != "without 2" {
		t.Errorf("the key is %v, %v", answer, err)
	}
}
