package robust

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// secureCluster is a cluster with mTLS on its client and peer ports, and with authentication.
// The methods of oracle.Cluster cannot query it.
type secureCluster struct {
	*oracle.Cluster
	t     *testing.T
	ca    *testkit.CA
	root  testkit.Cert
	admin []*clientv3.Client // by member; they authenticate as root by certificate
	acked atomic.Int64       // the keys app/1 to app/acked are acknowledged
}

func startSecureCluster(t *testing.T, bin oracle.Binary) *secureCluster {
	s := &secureCluster{t: t, ca: testkit.NewCA(t)}
	s.root = s.ca.Issue("root")
	s.Cluster = oracle.LaunchCluster(t, []oracle.Binary{bin}, oracle.ClusterOptions{Member: func(_ int, o *oracle.Options) {
		o.ClientURL, o.PeerURL = strings.Replace(o.ClientURL, "http", "https", 1), strings.Replace(o.PeerURL, "http", "https", 1)
		cert := s.ca.Issue(o.Name, testkit.Hosts("127.0.0.1"))
		o.Args = []string{"--bcrypt-cost=4"}
		for _, port := range []string{"--", "--peer-"} {
			o.Args = append(o.Args, port+"cert-file="+cert.CertFile, port+"key-file="+cert.KeyFile, port+"trusted-ca-file="+s.ca.CertFile, port+"client-cert-auth")
		}
	}})
	for _, m := range s.Members {
		s.admin = append(s.admin, oracle.NewClient(t, clientv3.Config{Endpoints: []string{m.ClientURL}, TLS: s.ca.ClientConfig(s.root)}))
	}
	testkit.Retry(t, "authentication is enabled", func(ctx context.Context) error {
		var errs []error
		must := func(_ any, err error) {
			errs = append(errs, ignoring(rpctypes.ErrUserAlreadyExist, ignoring(rpctypes.ErrRoleAlreadyExist, err)))
		}
		admin := s.admin[0]
		for _, name := range []string{"root", "app"} {
			must(admin.UserAdd(ctx, name, "secret"))
			must(admin.RoleAdd(ctx, name))
			must(admin.UserGrantRole(ctx, name, name))
		}
		must(admin.RoleGrantPermission(ctx, "app", "app/", "app0", clientv3.PermissionType(clientv3.PermReadWrite)))
		must(admin.AuthEnable(ctx))
		return errors.Join(errs...)
	})
	return s
}

// asApp logs in at a member with the password of the user app, and calls do.
func (s *secureCluster) asApp(ctx context.Context, url string, do func(*clientv3.Client) error) error {
	client, err := clientv3.New(clientv3.Config{
		Context: ctx, Endpoints: []string{url}, TLS: s.ca.ClientConfig(s.root), Username: "app", Password: "secret", Logger: zap.NewNop(),
	})
	if err != nil {
		return err
	}
	defer client.Close()
	return do(client)
}

// write puts consecutive keys through each running member in turn, until ctx is done.
func (s *secureCluster) write(ctx context.Context) {
	for i := 0; ctx.Err() == nil; i++ {
		time.Sleep(writePause)
		m := s.Members[i%len(s.Members)]
		if !m.Running() {
			continue
		}
		attempt, cancel := context.WithTimeout(ctx, writeTimeout)
		_ = s.asApp(attempt, m.ClientURL, func(client *clientv3.Client) error { // The next member gets the failed key.
			for range 5 {
				if _, err := client.Put(attempt, fmt.Sprint("app/", s.acked.Load()+1), "v"); err != nil {
					return err
				}
				s.acked.Add(1)
			}
			return nil
		})
		cancel()
	}
}

// swap replaces the binary of a member, and checks that the member serves the user app and enforces its
// permissions, and that writes continue.
func (s *secureCluster) swap(m *oracle.Member, to oracle.Binary) {
	s.t.Helper()
	m.Stop()
	m.Binary = to
	m.Relaunch()
	testkit.Retry(s.t, m.Name+" enforces permissions", func(ctx context.Context) error {
		return s.asApp(ctx, m.ClientURL, func(client *clientv3.Client) error {
			if _, err := client.Get(ctx, "app/1"); err != nil {
				return err
			}
			if _, err := client.Put(ctx, "other", "v"); !errors.Is(err, rpctypes.ErrPermissionDenied) {
				return fmt.Errorf("a put without permission: %w", err)
			}
			return nil
		})
	})
	goal := s.acked.Load() + 15
	testkit.Eventually(s.t, "writes continue", func() bool { return s.acked.Load() >= goal })
}

// checkData checks that every member has all acknowledged keys and the same hash.
func (s *secureCluster) checkData() {
	s.t.Helper()
	var revision int64
	hashes := map[uint32]bool{}
	for i, admin := range s.admin {
		testkit.Retry(s.t, s.Members[i].Name+" has all keys", func(ctx context.Context) error {
			acked := s.acked.Load()
			got, err := admin.Get(ctx, "app/", clientv3.WithPrefix(), clientv3.WithCountOnly())
			if err != nil {
				return err
			}
			if got.Count < acked {
				s.t.Errorf("%s has %d of %d acknowledged keys", s.Members[i].Name, got.Count, acked)
			}
			if revision == 0 {
				revision = got.Header.Revision
			}
			hash, err := admin.HashKV(ctx, s.Members[i].ClientURL, revision)
			if err == nil {
				hashes[hash.Hash] = true
			}
			return err
		})
	}
	if len(hashes) != 1 {
		s.t.Errorf("the hashes at revision %d differ: %v", revision, hashes)
	}
}

func TestRollingMigrationFromEtcd35AndBackWithTLSAndAuthentication(t *testing.T) {
	t.Parallel()
	old := etcd35(t)
	s := startSecureCluster(t, old)
	ctx, stop := context.WithCancel(t.Context())
	var writer sync.WaitGroup
	writer.Go(func() { s.write(ctx) })
	defer writer.Wait()
	defer stop()
	kvctl := func(args ...string) []string {
		return append(args, "--endpoints", s.Members[0].ClientURL, "--cacert", s.ca.CertFile, "--cert", s.root.CertFile, "--key", s.root.KeyFile)
	}

	s.swap(s.Members[0], oracle.Kvd(t))
	s.Members[0].WaitLog("the members' data can diverge")
	waitKvctl(t, kvctl("doctor", "-w", "json"), "runs etcd 3.5.16, which applies transactions", "3 members have identical data")
	waitKvctl(t, kvctl("cluster", "raise-version", "--yes"), "runs etcd 3.5.16, so replace it")
	for _, m := range s.Members[1:] {
		s.swap(m, oracle.Kvd(t))
	}
	waitHeld(t, s.Cluster)
	waitKvctl(t, kvctl("cluster", "raise-version", "--yes", "--user=app:secret"), "permission denied")
	s.checkData()
	for _, m := range s.Members {
		s.swap(m, old)
	}
	s.checkData()
}
