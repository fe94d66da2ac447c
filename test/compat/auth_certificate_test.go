package compat

import (
	"io"
	"net/http"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestACertificateWithoutANameIsAllowedAndDeniedAsInEtcd(t *testing.T) {
	t.Parallel()
	ca := testkit.NewCA(t)
	flags := append(serverFlags(ca), "--bcrypt-cost=4")
	nameless := credentials.NewTLS(ca.ClientConfig(ca.Issue("nameless", testkit.CommonName(""))))
	u := &users{t: t}
	var conns [2]*grpc.ClientConn
	for i, bin := range []oracle.Binary{oracle.Etcd(t), oracle.Kvd(t)} {
		m, address := startSecure(t, bin, flags...)
		u.sides[i] = newSide(t, m)
		u.tokens[i] = map[string]string{unknownToken: "abcdefghijklmnop.1"}
		conns[i] = testkit.Value(grpc.NewClient(address, grpc.WithTransportCredentials(nameless)))(t)
		t.Cleanup(func() { conns[i].Close() })
	}
	u.prepare()
	for i, s := range u.sides {
		s.conn = conns[i]
	}
	u.do(anonymous, keyOps()...) // Without a token, the certificate identifies the caller.
	u.do(anonymous, otherOps(0)...)
	u.do(anonymous, authOps()...)
	u.do(anonymous, authOp("UserGet", &pb.AuthUserGetRequest{}), authOp("AuthDisable", &pb.AuthDisableRequest{}))
}

func TestACertificateWithoutANameAuthenticatesNeitherJSONNorTheClientsOfAProxy(t *testing.T) {
	t.Parallel()
	const rejection = "etcdserver: user name is empty"
	ca := testkit.NewCA(t)
	config := ca.ClientConfig(ca.Issue("nameless", testkit.CommonName("")))
	m, address := startTLS(t, oracle.Kvd(t), ca, "--bcrypt-cost=4")
	proxy := oracle.Start(t, oracle.Kvd(t), oracle.Options{Proxy: "on", Args: []string{
		"--proxy-endpoints=https://" + address, "--trusted-ca-file=" + ca.File("ca.crt"),
		"--client-cert-file=" + ca.File("nameless.crt"), "--client-key-file=" + ca.File("nameless.key"),
	}})
	(&served{side: newSide(t, m)}).enableAuth(t)

	got := outcome(pb.NewLeaseClient(proxy.Dial()).LeaseGrant(testContext(t), &pb.LeaseGrantRequest{TTL: 60}))
	if got != "InvalidArgument "+rejection {
		t.Errorf("a grant through the proxy: %s", got)
	}
	client := http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
	for _, url := range []string{"https://" + address, proxy.ClientURL} {
		resp := testkit.Value(client.Post(url+"/v3/lease/grant", "application/json", strings.NewReader(`{"TTL":60}`)))(t)
		body := testkit.Value(io.ReadAll(resp.Body))(t)
		resp.Body.Close()
		if !strings.Contains(string(body), rejection) {
			t.Errorf("a JSON grant at %s: %s", url, body)
		}
	}
}
