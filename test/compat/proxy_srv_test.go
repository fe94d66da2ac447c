package compat

import (
	"context"
	"net/url"
	"os"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A DNS server returns either the members' peer URLs or only their client addresses.
func TestAProxyFindsTheMembersByDNS(t *testing.T) {
	t.Parallel()
	if os.Getuid() != 0 {
		t.Skip("needs root: the name service listens on port 53 of a loopback address")
	}
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	mustPut(t, m.Client(), "k", "v")
	for service, at := range map[string]string{"etcd-server": m.PeerURL, "etcd-client": m.ClientURL} {
		t.Run(service, func(t *testing.T) {
			t.Parallel()
			u := testkit.Value(url.Parse(at))(t)
			under := oracle.ServeDNS(t, "--srv-host=_"+service+"._tcp.ex.test,n1.ex.test,"+u.Port(), "--host-record=n1.ex.test,127.0.0.1")
			p := oracle.Launch(t, oracle.Kvd(t), oracle.Options{
				Name: "proxy", Proxy: "on", Args: []string{"--discovery-srv=ex.test", "--proxy-refresh-interval=200ms"},
				Wrapper: under,
			})
			testkit.Must(t, testkit.RetryFor(2*testkit.Timeout, func(context.Context) error { return isReady(p) }))
			wantServed(t, p, "k", "v")
		})
	}
}
