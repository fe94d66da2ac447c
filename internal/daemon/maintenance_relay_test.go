package daemon

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"net/http"
	"testing"

	"google.golang.org/grpc"

	"kvd/internal/client/apiclient"
	"kvd/internal/state/member"
	"kvd/internal/transport/rpc"
)

type acceptingConn struct{ grpc.ClientConnInterface }

func (acceptingConn) Invoke(context.Context, string, any, any, ...grpc.CallOption) error { return nil }

func TestOnlyMaintenanceRequestsOfMembersAreRelayed(t *testing.T) {
	relay := relayMaintenance(acceptingConn{}, func(id member.ID) bool { return id == 1 })
	for name, c := range map[string]struct {
		commonName, serial, method string
		isVerified, want           bool
	}{
		"a member":           {"member a", "1", rpc.Defragment, true, true},
		"another RPC":        {"member a", "1", rpc.Put, true, false},
		"a former member":    {"member b", "2", rpc.Defragment, true, false},
		"a client":           {"root", "1", rpc.Defragment, true, false},
		"an unverified peer": {"member a", "1", rpc.Defragment, false, false},
	} {
		chain := []*x509.Certificate{{Subject: pkix.Name{CommonName: c.commonName, SerialNumber: c.serial}}}
		r := &http.Request{TLS: &tls.ConnectionState{PeerCertificates: chain}}
		if c.isVerified {
			r.TLS.VerifiedChains = [][]*x509.Certificate{chain}
		}
		if _, err := relay(r, apiclient.RelayRequest{Method: c.method}); (err == nil) != c.want {
			t.Errorf("%s: %v", name, err)
		}
	}
}
