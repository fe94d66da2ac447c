package remote

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/client/apiclient"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/replica/peer"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// peerPort serves the peer port of a member of the given cluster. Without a state, it behaves like etcd.
func peerPort(t *testing.T, cluster string, state *rolling.Member) string {
	t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Etcd-Cluster-ID", cluster)
		switch {
		case r.URL.Path == "/members":
			io.WriteString(w, "[]")
		case r.URL.Path == "/downgrade/enabled":
			io.WriteString(w, "false")
		case state != nil:
			json.NewEncoder(w).Encode(state)
		default:
			http.NotFound(w, r)
		}
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// clientPort is the client API of member 1.
type clientPort struct {
	fakeetcd.Unimplemented
	alarms []*pb.AlarmMember
	err    error
}

func (p *clientPort) Alarm(context.Context, *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	return &pb.AlarmResponse{Alarms: p.alarms}, p.err
}

func (*clientPort) LeaseTimeToLive(_ context.Context, r *pb.LeaseTimeToLiveRequest) (*pb.LeaseTimeToLiveResponse, error) {
	if r.ID != int64(survey.VacancyLease) {
		return nil, rpctypes.ErrGRPCLeaseNotFound
	}
	return &pb.LeaseTimeToLiveResponse{GrantedTTL: int64(survey.SpareRecord([]member.ID{1}))}, nil
}

func (*clientPort) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Header: &pb.ResponseHeader{MemberId: 1}}, nil
}

// newSurveyor returns a surveyor of cluster 7 that is connected to port.
func newSurveyor(t *testing.T, port *clientPort) Surveyor {
	t.Helper()
	api := testkit.Value(apiclient.Credentials{}.Dial(t.Context(), []string{fakeetcd.Start(t, port).URL()}))(t)
	t.Cleanup(func() { api.Close() })
	peers := peer.NewClient(peer.ClientOptions{})
	t.Cleanup(peers.Close)
	return Surveyor{Cluster: 7, API: api, Peers: peers}
}

func TestConfirmReadsTheAlarmsAndTheVacancy(t *testing.T) {
	alarms := []*pb.AlarmMember{{MemberID: 1, Alarm: pb.AlarmType_NOSPACE}, {MemberID: 2, Alarm: pb.AlarmType_CORRUPT}}
	members := []member.Member{{ID: 1}}
	c := testkit.Value(newSurveyor(t, &clientPort{alarms: alarms}).Confirm(t.Context(), members))(t)
	if c.Alarms != 2 || c.FirstAlarm != pb.AlarmType_NOSPACE || !slices.Equal(c.Corrupt, []member.ID{2}) {
		t.Errorf("the alarms are wrong: %+v", c)
	}
	if !c.Confirmed || c.Vacancy().Phase != survey.Open {
		t.Errorf("the survey is unconfirmed, or has no vacancy: %+v", c)
	}
	c, err := newSurveyor(t, &clientPort{err: rpctypes.ErrGRPCPermissionDenied}).Confirm(t.Context(), members)
	if err == nil || c.Confirmed {
		t.Errorf("a failed request gave %+v", c)
	}
}

func TestAskCountsOnlyTheListedMember(t *testing.T) {
	s := newSurveyor(t, &clientPort{})
	kvd := peerPort(t, "7", &rolling.Member{ID: 1, Process: "p"})
	other := peerPort(t, "7", &rolling.Member{ID: 2, Process: "p"})
	for name, c := range map[string]struct {
		urls      []string
		up, ready bool
	}{
		"kvd":                     {[]string{kvd}, true, true},
		"etcd":                    {[]string{peerPort(t, "7", nil)}, true, true},
		"kvd that is starting":    {[]string{peerPort(t, "7", &rolling.Member{ID: 1, Process: "p", Unavailable: "is starting"})}, true, false},
		"another member":          {[]string{other}, false, false},
		"etcd of another cluster": {[]string{peerPort(t, "8", nil)}, false, false},
		"only at its second URL":  {[]string{other, kvd}, true, true},
		"no URL":                  {nil, false, false},
	} {
		m := s.Ask(t.Context(), member.Member{ID: 1, PeerURLs: c.urls})
		if m.IsUp() != c.up || m.Ready != c.ready || (m.Err == nil) != c.up {
			t.Errorf("%s: got %+v", name, m)
		}
	}
}

func TestFindNeedsOnlyOneOfThePorts(t *testing.T) {
	s := newSurveyor(t, &clientPort{})
	peerURLs := []string{peerPort(t, "7", &rolling.Member{ID: 2, Process: "p", Role: &rolling.Role{Priority: 5}})}
	if m := s.Find(t.Context(), member.Member{ID: 2, PeerURLs: peerURLs}); !m.IsUp() || m.Priority() != 5 {
		t.Errorf("at the peer port: got %+v", m)
	}
	if m := s.Find(t.Context(), member.Member{ID: 3, PeerURLs: peerURLs, ClientURLs: s.API.Endpoints()}); !m.IsDown() {
		t.Errorf("with other members at both ports: got %+v", m)
	}
	s.Peers = nil
	if m := s.Find(t.Context(), member.Member{ID: 1, PeerURLs: peerURLs, ClientURLs: s.API.Endpoints()}); !m.IsUp() {
		t.Errorf("at the client port: got %+v", m)
	}
}

func TestCredentialsDefaultToACertificateThatAClientCanPresent(t *testing.T) {
	ca := testkit.NewCA(t)
	both := ca.Issue("both", testkit.Usage(x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth))
	server := ca.Issue("server", testkit.Usage(x509.ExtKeyUsageServerAuth))
	client := ca.Issue("client", testkit.Usage(x509.ExtKeyUsageClientAuth))
	testkit.SaveAsUTF16(t, server.CertFile, server.KeyFile, client.CertFile, client.KeyFile)
	sealed := testkit.Cert{CertFile: both.CertFile, KeyFile: apiclient.CredentialPrefix + "key"}
	for name, c := range map[string]struct {
		own, peer, want testkit.Cert
		isRequired      bool
	}{
		"the client port's":              {both, client, both, true},
		"the peer port's":                {server, client, client, true},
		"none for a server's":            {server, server, testkit.Cert{}, true},
		"no other unless required":       {server, client, testkit.Cert{}, false},
		"a required systemd credential":  {sealed, server, sealed, true},
		"an optional systemd credential": {sealed, server, testkit.Cert{}, false},
	} {
		settings := &config.Config{
			ClientTLS: config.Certificates{CertFile: c.own.CertFile, KeyFile: c.own.KeyFile, ClientCertAuth: c.isRequired},
			PeerTLS:   config.Certificates{CertFile: c.peer.CertFile, KeyFile: c.peer.KeyFile},
		}
		got := Credentials(apiclient.Credentials{}, settings, OtherMembers)
		if got.Cert != c.want.CertFile || got.Key != c.want.KeyFile {
			t.Errorf("%s: got %+v", name, got)
		}
		given := apiclient.Credentials{CACert: "ca", Cert: "cert", Key: "key"}
		if got := Credentials(given, settings, LocalMember); got != given {
			t.Errorf("%s: the flags became %+v", name, got)
		}
	}
}

func TestCredentialsPreferClientCertFileOnlyForTheLocalMember(t *testing.T) {
	server := testkit.NewCA(t).Issue("server", testkit.Usage(x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth))
	client := testkit.NewCA(t).Issue("root", testkit.Usage(x509.ExtKeyUsageClientAuth))
	c := &config.Config{ClientTLS: config.Certificates{
		CertFile: server.CertFile, KeyFile: server.KeyFile,
		ClientCertFile: client.CertFile, ClientKeyFile: client.KeyFile, ClientCertAuth: true,
	}}
	for target, want := range map[Target]string{LocalMember: client.CertFile, OtherMembers: server.CertFile} {
		if got := Credentials(apiclient.Credentials{}, c, target).Cert; got != want {
			t.Errorf("target %d gets %q, want %q", target, got, want)
		}
	}
}

func TestCredentialsTrustTheLocalCertificateOrTheCAOfTheOthers(t *testing.T) {
	c := &config.Config{ClientTLS: config.Certificates{CertFile: "own.crt", TrustedCAFile: "ca.crt"}}
	for target, want := range map[Target]string{LocalMember: "own.crt", OtherMembers: "ca.crt"} {
		if got := Credentials(apiclient.Credentials{}, c, target).CACert; got != want {
			t.Errorf("target %d trusts %q, want %q", target, got, want)
		}
	}
}
