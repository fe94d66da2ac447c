package compat

import (
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// launched starts a server, describes whether it becomes ready, and kills it.
func launched(t *testing.T, bin oracle.Binary, o oracle.Options) string {
	t.Helper()
	m := oracle.Launch(t, bin, o)
	defer m.Kill()
	if m.Ready(oracle.ReadyTimeout) == nil {
		return "starts"
	}
	return fmt.Sprint("status ", m.WaitExit().ExitCode())
}

func firstWAL(m *oracle.Member) string {
	return filepath.Join(m.DataDir, "member/wal/0000000000000000-0000000000000000.wal")
}

func forced(o oracle.Options) oracle.Options {
	o.Args = append(slices.Clone(o.Args), "--force-new-cluster")
	return o
}

func TestStartupDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	startWith := func(flags ...string) func(*testing.T, oracle.Binary) string {
		return func(t *testing.T, bin oracle.Binary) string { return launched(t, bin, oracle.Options{Args: flags}) }
	}
	checkEach(t, []documented[oracle.Binary]{
		{"an unknown flag", "status 2", "status 78", startWith("--no-such-flag")},
		{"an invalid value", "status 1", "status 78", startWith("--election-timeout=1")},
		{"a renamed flag", "status 2", "starts", startWith("--experimental-compaction-batch-limit=100")},
		{"a negative retention", "starts", "status 78", startWith("--auto-compaction-mode=revision", "--auto-compaction-retention=-1s")},
		{"a size with a unit", "status 2", "starts", startWith("--quota-backend-bytes=2GiB")},
		{"a path that begins with a tilde", "starts", "status 78", startWith("--data-dir=~/data")},
		{"a variable of etcd", "status 1", "starts", func(t *testing.T, bin oracle.Binary) string {
			return launched(t, bin, oracle.Options{Env: []string{"ETCD_ELECTION_TIMEOUT=1"}})
		}},
		{"a Service's variable has an option's name", "status 1", "starts", func(t *testing.T, bin oracle.Binary) string {
			return launched(t, bin, oracle.Options{Env: []string{strings.ToUpper(bin.Name) + "_SOCKET_REUSE_PORT=tcp://127.0.0.1:1"}})
		}},
		{"both wildcard addresses", "status 1", "starts", func(t *testing.T, bin oracle.Binary) string {
			_, port, _ := strings.Cut(testkit.FreeAddress(t), ":")
			return startWith("--listen-peer-urls=http://0.0.0.0:"+port+",http://[::]:"+port)(t, bin)
		}},
		{"a restart with history to compact", "compacted: false", "compacted: true", compactsAfterRestart},
		{"a JWT key for another curve", "starts", "status 78", func(t *testing.T, bin oracle.Binary) string {
			ca := testkit.NewCA(t)
			ca.Issue("jwt")
			return startWith("--auth-token=jwt,sign-method=ES512,priv-key="+ca.File("jwt.key"))(t, bin)
		}},
		{"a synced WAL tail is lost", "starts", "status 1", func(t *testing.T, bin oracle.Binary) string {
			s := servedWith(oracle.Options{})(t, bin)
			s.must(t, put("k", strings.Repeat("x", 100_000)))
			s.conn.Close()
			s.Stop()
			wal := testkit.Value(os.OpenFile(firstWAL(s.Member), os.O_WRONLY, 0))(t)
			defer wal.Close()
			testkit.Value(wal.WriteAt(make([]byte, 200_000), 64<<10))(t)
			return launched(t, bin, s.Options)
		}},
		{"the database of another cluster", "status 2", "status 1", func(t *testing.T, bin oracle.Binary) string {
			own, other := oracle.Start(t, bin, oracle.Options{}), oracle.Start(t, bin, oracle.Options{})
			own.Stop()
			other.Stop()
			testkit.Must(t, os.Rename(filepath.Join(other.DataDir, "member/snap/db"), filepath.Join(own.DataDir, "member/snap/db")))
			return launched(t, bin, own.Options)
		}},
		{"force-new-cluster on a learner", "status 2", "starts", func(t *testing.T, bin oracle.Binary) string {
			c := oracle.StartCluster(t, []oracle.Binary{bin}, oracle.ClusterOptions{Size: 1})
			learner := c.AddMember(bin, oracle.Options{Learner: true})
			learner.Stop()
			c.Members[0].Kill()
			o := forced(learner.Options)
			o.Learner = false
			return launched(t, bin, o)
		}},
		{"a discovery token outside the registry", "registered: true", "registered: false", func(t *testing.T, bin oracle.Binary) string {
			r := newRegistry(t, bin, "")
			r.put(t, "/T/_config/size", "1")
			launched(t, bin, discovering(t, r, "m1", "--discovery-token=../../T"))
			rows := testkit.Value(r.Client().Get(t.Context(), "/T/members/", clientv3.WithPrefix()))(t)
			return fmt.Sprint("registered: ", rows.Count > 0)
		}},
	})
}

// compactsAfterRestart reports whether a server compacts although no run lasts for the retention period.
func compactsAfterRestart(t *testing.T, bin oracle.Binary) string {
	const retention = 2 * time.Second
	m := oracle.Start(t, bin, oracle.Options{})
	for range 2 {
		testkit.Value(m.Client().Put(t.Context(), "k", "v"))(t)
	}
	m.Stop()
	m.Args = []string{fmt.Sprint("--auto-compaction-retention=", retention)}
	runs := 50 // kvd needs about four.
	if isEtcd(bin) {
		runs = 4
	}
	for range runs {
		m.Restart()
		time.Sleep(retention / 4)
		_, err := pb.NewKVClient(m.Dial()).Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Revision: 2})
		m.Stop()
		if isEtcd(bin) && m.Age() >= retention {
			break // On a busy machine, this run was long enough.
		}
		if strings.Contains(outcome(0, err), "compacted") {
			return "compacted: true"
		}
	}
	return "compacted: false"
}

func TestRestartsDifferAsDocumented(t *testing.T) {
	t.Parallel()
	start := func(t *testing.T, bin oracle.Binary) *oracle.Member { return oracle.Start(t, bin, oracle.Options{}) }
	checkDocumented(t, start, []documented[*oracle.Member]{
		{"a lease below the new minimum TTL", "TTL 3", "TTL 2", func(t *testing.T, m *oracle.Member) string {
			for {
				id := testkit.Value(m.Client().Grant(t.Context(), 2))(t).ID
				m.Kill()
				m.Args = []string{"--election-timeout=1400"}
				m.Restart()
				if r := testkit.Value(m.Client().TimeToLive(t.Context(), id))(t); r.GrantedTTL > 0 {
					return fmt.Sprint("TTL ", r.GrantedTTL)
				}
				m.Kill() // The lease has expired on a busy machine.
				m.Args = nil
				m.Restart()
			}
		}},
		{"a new peer URL", "registered: false", "registered: true", func(t *testing.T, m *oracle.Member) string {
			testkit.Eventually(t, "kvd has recorded the URL from which it moves", func() bool {
				_, err := os.Stat(filepath.Join(m.DataDir, "member", "kvd", "peer-urls.json"))
				return err == nil || isEtcd(m.Binary)
			})
			m.Kill()
			m.Args, m.PeerURL = nil, "http://"+testkit.FreeAddress(t)
			m.Restart()
			return fmt.Sprint("registered: ", happensSoon(m.Binary, func() bool { return membersOf(t, m).Members[0].PeerURLs[0] == m.PeerURL }))
		}},
		{"force-new-cluster is left in place", "1 members", "2 members", func(t *testing.T, m *oracle.Member) string {
			m.Kill()
			m.Options = forced(m.Options)
			m.Restart()
			s := &served{side: newSide(t, m)}
			s.addLearner(t)
			s.conn.Close()
			m.Stop()
			m.Restart()
			return fmt.Sprint(len(membersOf(t, m).Members), " members")
		}},
	})
}

// startTLS starts a server that requires client certificates.
func startTLS(t *testing.T, bin oracle.Binary, ca *testkit.CA, flags ...string) (*oracle.Member, string) {
	t.Helper()
	return startSecure(t, bin, slices.Concat(serverFlags(ca), flags)...)
}

func serverFlags(ca *testkit.CA) []string {
	ca.Issue("server")
	return []string{"--cert-file=" + ca.File("server.crt"), "--key-file=" + ca.File("server.key"), "--trusted-ca-file=" + ca.File("ca.crt"), "--client-cert-auth"}
}

func TestTLSOptionsDifferAsDocumented(t *testing.T) {
	t.Parallel()
	checkEach(t, []documented[oracle.Binary]{
		{"an unreadable CRL", "starts", "status 1", func(t *testing.T, bin oracle.Binary) string {
			ca, plain := testkit.NewCA(t), "http://"+testkit.FreeAddress(t)
			flags := append(serverFlags(ca), "--client-crl-file="+ca.File("missing.crl"), "--listen-client-urls="+plain+",https://"+testkit.FreeAddress(t))
			return launched(t, bin, oracle.Options{ClientURL: plain, Args: flags})
		}},
		{"a CRL in PEM format", "refused", "200", func(t *testing.T, bin oracle.Binary) string {
			ca := testkit.NewCA(t)
			file := ca.Revoke("revoked.crl")
			testkit.Must(t, os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: []byte(testkit.Read(t, file))}), 0o600))
			_, address := startTLS(t, bin, ca, "--client-crl-file="+file)
			return getOverTLS(t, "tcp", address, ca.ClientConfig(ca.Issue("visitor")))
		}},
		{"auto-tls without a client certificate", "200", "refused", func(t *testing.T, bin oracle.Binary) string {
			_, address := startSecure(t, bin, "--auto-tls", "--client-cert-auth", "--trusted-ca-file="+testkit.NewCA(t).File("ca.crt"))
			return getOverTLS(t, "tcp", address, &tls.Config{InsecureSkipVerify: true})
		}},
	})
}

func TestTLSDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	type secure struct {
		*oracle.Member
		ca      *testkit.CA
		address string
	}
	start := func(t *testing.T, bin oracle.Binary) secure {
		ca := testkit.NewCA(t)
		m, address := startTLS(t, bin, ca, "--client-crl-file="+ca.Revoke("revoked.crl"), "--bcrypt-cost=4")
		return secure{m, ca, address}
	}
	checkDocumented(t, start, []documented[secure]{
		{"a connection whose certificate is revoked", "closed: false", "closed: true", func(t *testing.T, s secure) string {
			certificate := s.ca.Issue("revoked")
			conn := testkit.Value(grpc.NewClient(s.address, grpc.WithTransportCredentials(credentials.NewTLS(s.ca.ClientConfig(certificate)))))(t)
			defer conn.Close()
			read := func() string { return outcome(pb.NewKVClient(conn).Range(testContext(t), everything())) }
			if got := read(); got != "OK" {
				return got
			}
			s.ca.Revoke("revoked.crl", certificate)
			return fmt.Sprint("closed: ", happensSoon(s.Binary, func() bool { return read() != "OK" }))
		}},
		{"no cipher suite that HTTP/2 allows", "h2", "http/1.1", func(t *testing.T, s secure) string {
			config := s.ca.ClientConfig(s.ca.Issue("visitor"))
			config.NextProtos, config.MaxVersion = []string{"h2", "http/1.1"}, tls.VersionTLS12
			config.CipherSuites = []uint16{tls.TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA}
			conn := testkit.Value(tls.DialWithDialer(&net.Dialer{Timeout: testkit.Timeout}, "tcp", s.address, config))(t)
			defer conn.Close()
			return conn.ConnectionState().NegotiatedProtocol
		}},
		{"a JSON login with a common name", "400", "200", func(t *testing.T, s secure) string {
			(&served{side: newSide(t, s.Member)}).enableAuth(t)
			client := http.Client{Transport: &http.Transport{TLSClientConfig: s.ca.ClientConfig(s.ca.Issue("visitor")), DisableKeepAlives: true}}
			body := strings.NewReader(`{"name":"root","password":"pw"}`)
			resp := testkit.Value(client.Post("https://"+s.address+"/v3/auth/authenticate", "application/json", body))(t)
			defer resp.Body.Close()
			return resp.Status
		}},
		{"a new connection while the key is invalid", "refused", "200", func(t *testing.T, s secure) string {
			config := s.ca.ClientConfig(s.ca.Issue("visitor"))
			testkit.Must(t, os.WriteFile(s.ca.File("server.key"), []byte("incomplete"), 0o600))
			return getOverTLS(t, "tcp", s.address, config)
		}},
	})
}
