package daemon

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/pki/adminclient"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/testkit"
)

// securedMember is a member of a cluster that uses the built-in CA.
type securedMember struct {
	*instance
	name, dir, peer, client string
	files                   pki.Files
}

// flags returns the member's flags, except for the bootstrap flags.
func (m *securedMember) flags() []string {
	file := func(name string) string { return filepath.Join(m.dir, pki.TLSDirectory, name) }
	return []string{
		"--name=" + m.name, "--data-dir=" + m.dir, "--heartbeat-interval=500", "--election-timeout=20000", "--local-socket=" + filepath.Join(m.dir, "s"), fmt.Sprintf("--system-users=%d=operator", os.Getuid()),
		"--listen-peer-urls=https://" + m.peer, "--initial-advertise-peer-urls=https://" + m.peer,
		"--listen-client-urls=https://" + m.client, "--advertise-client-urls=https://" + m.client,
		"--cert-file=" + file(pki.ClientFile), "--key-file=" + file(pki.KeyFile), "--trusted-ca-file=" + file(pki.ClientsCAFile), "--client-cert-auth",
		"--peer-cert-file=" + file(pki.PeerFile), "--peer-key-file=" + file(pki.KeyFile), "--peer-trusted-ca-file=" + file(pki.MembersCAFile), "--peer-client-cert-auth",
	}
}

// inMemory returns a directory in /dev/shm, because certificates keep aging while a slow disk
// stalls a member. It falls back to the disk if /dev/shm is too small for the WALs of all members,
// as in many containers.
func inMemory(t *testing.T) string {
	t.Helper()
	if free, _ := datadir.FreeBytes("/dev/shm"); free < 2<<30 {
		return t.TempDir()
	}
	dir, err := os.MkdirTemp("/dev/shm", "kvd-test-") //nolint:usetesting // TempDir is on a disk
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

// securedCluster is a cluster that uses the built-in CA. The first member's host created the CA.
type securedCluster []*securedMember

// firstID returns the ID that the member gets in a new cluster, based on its address.
func (m *securedMember) firstID() member.ID {
	return member.NewID([]string{"https://" + m.peer}, "etcd-cluster")
}

// signFor gives a member its first certificates.
func (m *securedMember) signFor(t *testing.T, a *pki.CA) {
	t.Helper()
	key, text, err := pki.NewKey()
	testkit.Must(t, err)
	testkit.Must(t, m.files.Write(filepath.Join(pki.TLSDirectory, pki.KeyFile), text))
	made := testkit.Value(a.SignMember(key.Public(), pki.Identity{ID: m.firstID(), Name: m.name}))(t)
	testkit.Must(t, (&pki.Host{Files: m.files}).Write(made))
}

const (
	// firstValidity is the lifetime of the first certificates, and laterValidity applies to renewed ones. The
	// first certificates are renewed a few seconds after they are issued and minutes before they
	// expire, so a busy machine does not affect the tests.
	firstValidity = 190 * time.Second
	laterValidity = 540 * time.Second
)

// setLife sets the lifetime of new certificates.
func (m *securedMember) setLife(t *testing.T, from, to time.Duration) {
	t.Helper()
	text := testkit.Value(m.files.Read(pki.KeysFile))(t)
	changed := strings.Replace(string(text), from.String(), to.String(), 1)
	if changed == string(text) {
		t.Fatalf("it has no life of %v", from)
	}
	testkit.Must(t, m.files.Write(pki.KeysFile, []byte(changed)))
}

// startSecured starts a cluster of up to three members whose certificates have to be renewed soon.
func startSecured(t *testing.T, size int) securedCluster {
	t.Helper()
	var c securedCluster
	var all []string
	for _, name := range []string{"one", "two", "three"}[:size] {
		m := &securedMember{name: name, dir: inMemory(t), peer: testkit.FreeAddress(t), client: testkit.FreeAddress(t)}
		root := testkit.Value(os.OpenRoot(m.dir))(t)
		t.Cleanup(func() { root.Close() })
		m.files = pki.Files{Dir: datadir.Dir{Root: root}}
		c, all = append(c, m), append(all, name+"=https://"+m.peer)
	}
	testkit.Must(t, pki.Create(c[0].files, time.Now()))
	c[0].setLife(t, pki.DefaultValidity, firstValidity)
	a := testkit.Value(pki.Open(c[0].files))(t)
	for _, m := range c {
		m.signFor(t, a)
	}
	c[0].setLife(t, firstValidity, laterValidity)
	for _, m := range c {
		m.instance = run(t, Inputs{Config: configured(t, append(m.flags(), "--initial-cluster="+strings.Join(all, ","))...)})
	}
	for _, m := range c {
		m.ready(t)
	}
	return c
}

// clientConfig returns the TLS configuration of a client that authenticates as a user.
func (c securedCluster) clientConfig(t *testing.T, user string) *tls.Config {
	t.Helper()
	a := testkit.Value(pki.Open(c[0].files))(t)
	key, text, err := pki.NewKey()
	testkit.Must(t, err)
	made := testkit.Value(a.SignClient(key.Public(), user, time.Hour))(t)
	pair := testkit.Value(tls.X509KeyPair(made.Certificate, text))(t)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(made.Clients)
	return &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots}
}

// traffic is a set of clients that write and read until they are stopped. Half of them reconnect
// for each request.
type traffic struct {
	t     *testing.T
	stop  context.CancelFunc
	done  sync.WaitGroup
	calls atomic.Int64
}

func (c securedCluster) traffic(t *testing.T) *traffic {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	l := &traffic{t: t, stop: cancel}
	config := c.clientConfig(t, "app")
	for _, m := range c {
		for _, lasting := range []bool{true, false} {
			l.done.Go(func() { l.run(ctx, config, m, lasting) })
		}
	}
	t.Cleanup(l.end)
	return l
}

func (tr *traffic) run(ctx context.Context, config *tls.Config, m *securedMember, lasting bool) {
	var c *clientv3.Client
	defer func() {
		if c != nil {
			c.Close()
		}
	}()
	key := fmt.Sprint(m.name, lasting)
	for n := 0; ctx.Err() == nil; n++ {
		if c != nil && !lasting {
			c.Close()
			c = nil
		}
		if c == nil {
			var err error
			if c, err = clientv3.New(clientv3.Config{Endpoints: []string{"https://" + m.client}, TLS: config.Clone(), Logger: zap.NewNop()}); err != nil {
				tr.t.Errorf("%s: %v", m.name, err)
				return
			}
		}
		if err := writeAndRead(c, key, fmt.Sprint(n)); err != nil {
			tr.t.Errorf("%s: call %d has failed: %v", m.name, n, err)
			return
		}
		tr.calls.Add(1)
		select {
		case <-time.After(20 * time.Millisecond): // Keep the load on the machine low.
		case <-ctx.Done():
		}
	}
}

func writeAndRead(c *clientv3.Client, key, value string) error {
	ctx, cancel := context.WithTimeout(context.Background(), firstValidity)
	defer cancel()
	if _, err := c.Put(ctx, key, value); err != nil {
		return err
	}
	got, err := c.Get(ctx, key)
	if err == nil && (len(got.Kvs) != 1 || string(got.Kvs[0].Value) != value) {
		return fmt.Errorf("%s was written, and %v is read", value, got.Kvs)
	}
	return err
}

// expectProgress waits until further requests have succeeded.
func (tr *traffic) expectProgress() {
	tr.t.Helper()
	calls := tr.calls.Load()
	testkit.Eventually(tr.t, "calls are answered", func() bool { return tr.t.Failed() || tr.calls.Load() > calls+30 })
}

// end stops the clients.
func (tr *traffic) end() {
	tr.stop()
	tr.done.Wait()
}

// presented returns the certificates that the server at an address presents.
func presented(t *testing.T, address string) (certs []*x509.Certificate) {
	t.Helper()
	conn, err := tls.Dial("tcp", address, &tls.Config{InsecureSkipVerify: true, VerifyConnection: func(state tls.ConnectionState) error {
		certs = state.PeerCertificates
		return nil
	}})
	if err == nil {
		conn.Close()
	}
	if len(certs) == 0 {
		t.Fatalf("%s shows no certificate: %v", address, err)
	}
	return certs
}

func TestNoCallFailsDuringRenewalsAndACARotation(t *testing.T) {
	t.Parallel() // This test spends most of its time waiting.
	c := startSecured(t, 3)
	c.appointOperator(t)
	l := c.traffic(t)
	first := time.Now().Add(firstValidity)
	for _, m := range c {
		for _, address := range []string{m.peer, m.client} {
			testkit.Within(t, firstValidity, m.name+" shows a later certificate", func() bool { return presented(t, address)[0].NotAfter.After(first) })
		}
	}
	l.expectProgress()
	before := presented(t, c[2].client)
	post := func(question string) (r adminclient.Rotation) {
		status, body := c[0].administer(t, http.MethodPost, "/kvd/cluster/rotation", question)
		if status != http.StatusOK {
			t.Fatalf("%d %s", status, body)
		}
		testkit.Must(t, json.Unmarshal([]byte(body), &r))
		return r
	}
	stolen := append(c[1].holdAsMember(t, c[2]), hold(t, c[2].client, c.clientConfig(t, "app")))
	post(`{"begin":true}`)
	testkit.Within(t, firstValidity, "members trust only the new CA", func() bool {
		r := post(`{}`)
		return r.Step == string(pki.SignNew) && !r.MembersTrustOld && slices.Equal(r.Users, []string{"app"})
	})
	l.expectProgress() // with the certificate that the previous CA signed
	l.end()
	if r := post(`{"now":true}`); r.Step != string(pki.Idle) {
		t.Errorf("it is at %+v", r)
	}
	stolen.expectClosed(t)
	testkit.Within(t, firstValidity, "the new CA signs", func() bool {
		return presented(t, c[2].client)[0].CheckSignatureFrom(before[1]) != nil
	})
}

// administer sends an HTTP request to the member's local socket.
func (m *securedMember) administer(t *testing.T, method, path, question string) (status int, answer string) {
	t.Helper()
	client := &http.Client{Transport: &http.Transport{DialContext: dialSocket(filepath.Join(m.dir, "s")), DisableKeepAlives: true}}
	r := testkit.Value(http.NewRequestWithContext(t.Context(), method, "http://localhost"+path, strings.NewReader(question)))(t)
	status, _, answer = roundTrip(t, client, r)
	return status, answer
}

// tryPorts presents this member's certificates to another member, and returns the HTTP status from its
// peer port and the error from its client port.
func (m *securedMember) tryPorts(t *testing.T, other *securedMember) (peers int, clients error) {
	t.Helper()
	web := &http.Client{Transport: &http.Transport{TLSClientConfig: m.tlsConfig(t, pki.PeerFile), DisableKeepAlives: true}}
	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+other.peer+"/members", nil)
	testkit.Must(t, err)
	peers, _, _ = roundTrip(t, web, r)
	conn, err := tls.Dial("tcp", other.client, m.tlsConfig(t, pki.ClientFile))
	if err == nil { // With TLS 1.3, the client learns of a rejection only after the handshake.
		defer conn.Close()
		testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
		fmt.Fprint(conn, "GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
		_, err = conn.Read(make([]byte, 1))
	}
	return peers, err
}

func TestSystemdCredentialSealsTheCAKeys(t *testing.T) {
	dir := t.TempDir()
	testkit.Must(t, os.WriteFile(filepath.Join(dir, pki.Credential), []byte("32 bytes that would be random..."), 0o600))
	t.Setenv("CREDENTIALS_DIRECTORY", dir)
	c := startSecured(t, 1)
	if text := read(t, filepath.Join(c[0].dir, pki.KeysFile)); strings.Contains(text, "PRIVATE KEY") || !strings.Contains(text, `"sealed"`) {
		t.Error("the keys can be read")
	}
	if status, said := c[0].administer(t, http.MethodGet, "/kvd/cluster/certificates", ""); status != http.StatusOK || strings.Count(said, `"of":"`) != 4 {
		t.Errorf("the certificates are %d %s", status, said)
	}
}

// If an operator copies the data to a larger disk and changes only data-dir, the member works until
// its certificates, which are no longer renewed, expire.
func TestCertificatesInAnotherDataDirectoryCauseAWarning(t *testing.T) {
	dir, before := t.TempDir(), t.TempDir()
	testkit.Must(t, os.Mkdir(filepath.Join(dir, pki.TLSDirectory), 0o700))
	testkit.Must(t, os.WriteFile(filepath.Join(dir, pki.TLSDirectory, pki.PeerFile), nil, 0o600))
	for named, warned := range map[string]bool{filepath.Join(before, pki.TLSDirectory, pki.PeerFile): true, "/etc/kvd/tls/host.crt": false} {
		log := newRecords()
		c, err := openCertificates(configured(t, "--data-dir="+dir, "--peer-cert-file="+named, "--peer-key-file=x"), slog.New(log))
		if c != (manualCertificates{}) || err != nil || strings.Contains(log.String(), "where the certificate is not renewed") != warned {
			t.Errorf("%s: %v, %v\n%s", named, c, err, log)
		}
	}
}

// A CA that a reload added is still trusted after the next renewal.
func TestRenewalKeepsAReloadedConfiguration(t *testing.T) {
	m := &securedMember{name: "one", dir: t.TempDir(), peer: "127.0.0.1:1", client: "127.0.0.1:2"}
	root := testkit.Value(os.OpenRoot(m.dir))(t)
	defer root.Close()
	m.files = pki.Files{Dir: datadir.Dir{Root: root}}
	testkit.Must(t, pki.Create(m.files, time.Now()))
	a := testkit.Value(pki.Open(m.files))(t)
	m.signFor(t, a)
	files := tlsLoader{config: configured(t, m.flags()...), logger: slog.New(slog.DiscardHandler)}
	opened := testkit.Value(openCertificates(files.config, files.logger))(t)
	var sides tlsSides
	opened.prepare(&files, &sides, &config.Listen{})
	sides = testkit.Value(files.member())(t)
	more := filepath.Join(m.dir, "more.crt")
	testkit.Must(t, os.WriteFile(more, []byte(read(t, filepath.Join(m.dir, pki.TLSDirectory, pki.MembersCAFile))), 0o600))
	sides.reload(t.Context(), configured(t, append(m.flags(), "--peer-trusted-ca-file="+more)...))
	testkit.Must(t, opened.(*builtinCA).managed.reload(t.Context()))
	if trusted := sides.peers.Files().TrustedCA; trusted != more {
		t.Errorf("it trusts %s again", trusted)
	}
}

// A service manager retries after a full disk, but not after a configuration error.
func TestFullDiskIsNotAConfigError(t *testing.T) {
	dir, secrets := t.TempDir(), t.TempDir()
	root, err := os.OpenRoot(dir)
	testkit.Must(t, err)
	defer root.Close()
	testkit.Must(t, pki.Create(pki.Files{Dir: datadir.Dir{Root: root}}, time.Now()))
	testkit.Must(t, os.WriteFile(filepath.Join(secrets, pki.Credential), []byte("32 bytes that would be random..."), 0o600))
	t.Setenv("CREDENTIALS_DIRECTORY", secrets) // With this credential, the start seals the keys.
	c := configured(t, "--data-dir="+dir)
	testkit.FailSyscalls(t, func() { _, err = openCertificates(c, slog.New(slog.DiscardHandler)) }, testkit.SyscallRule{Call: unix.SYS_FSYNC, Error: unix.ENOSPC})
	if refused := (*ConfigError)(nil); err == nil || errors.As(err, &refused) || !strings.Contains(err.Error(), "the disk is full") {
		t.Errorf("%v", err)
	}
}

func TestErrorAboutUnreadableCAKeysNamesTheirPath(t *testing.T) {
	dir := t.TempDir()
	root, err := os.OpenRoot(dir)
	testkit.Must(t, err)
	defer root.Close()
	files := pki.Files{Dir: datadir.Dir{Root: root}}
	testkit.Must(t, pki.Create(files, time.Now()))
	testkit.FailSyscalls(t, func() {
		_, err = pki.Open(files)
		err = dataDirError(dir, "open the cluster's CA", err)
	}, testkit.SyscallRule{Call: unix.SYS_OPENAT, Error: unix.EACCES})
	if want := filepath.Join(dir, pki.KeysFile) + ": permission denied; the path must be owned by the user"; !strings.Contains(err.Error(), want) {
		t.Errorf("%v", err)
	}
}

// handshake requests a member's version over a new connection, and returns the connection.
func (m *securedMember) handshake(t *testing.T, as *tls.Config) (*tls.Conn, error) {
	t.Helper()
	conn, err := tls.Dial("tcp", m.client, as)
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
	fmt.Fprint(conn, "GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
	_, err = conn.Read(make([]byte, 4<<10))
	return conn, err
}

// revokeClient revokes a client's certificate, and returns the client's TLS configuration once the first
// two members have closed its connections. They may receive the revocation list in any order.
func (c securedCluster) revokeClient(t *testing.T) *tls.Config {
	t.Helper()
	thief := c.clientConfig(t, "thief")
	open := []*tls.Conn{testkit.Value(c[0].handshake(t, thief))(t), testkit.Value(c[1].handshake(t, thief))(t)}
	if status, said := c[0].administer(t, http.MethodDelete, "/kvd/cluster/certificates/thief?wait=5s", ""); status != http.StatusOK || !strings.Contains(said, `"note":"revoked"`) {
		t.Errorf("%d %s", status, said)
	}
	for i, conn := range open {
		if _, err := conn.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("its connection to %s goes on: %v", c[i].name, err)
		}
	}
	return thief
}

// appointOperator grants the root role to the user as which tests use the local socket.
func (c securedCluster) appointOperator(t *testing.T) {
	t.Helper()
	client := testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{"unix://" + filepath.Join(c[0].dir, "s")}, Logger: zap.NewNop()}))(t)
	defer client.Close()
	testkit.Value(client.UserAddWithOptions(t.Context(), "operator", "", &clientv3.UserAddOptions{NoPassword: true}))(t)
	testkit.Value(client.RoleAdd(t.Context(), "root"))(t)
	testkit.Value(client.UserGrantRole(t.Context(), "operator", "root"))(t)
	for _, m := range c {
		testkit.Within(t, firstValidity, m.name+" knows the operator", func() bool {
			_, said := m.administer(t, http.MethodPut, "/kvd/cluster/policy", "")
			return !strings.Contains(said, "system-users")
		})
	}
}

// The test requests certificates while authentication is disabled, first as an unknown user and
// then as a user with the root role.
func TestOnlyAdministratorsCanIssueCertificates(t *testing.T) {
	t.Parallel()
	c := startSecured(t, 3)
	testkit.Eventually(t, "all members report their certificates", func() bool { // A busy member may respond too late.
		status, said := c[0].administer(t, http.MethodGet, "/kvd/cluster/certificates", "")
		return status == http.StatusOK && strings.Count(said, `"of":"`) == 8
	})
	key, _, err := pki.NewKey()
	testkit.Must(t, err)
	request := testkit.Value(x509.CreateCertificateRequest(nil, &x509.CertificateRequest{}, key))(t)
	question := testkit.Value(json.Marshal(map[string]any{"request": request, "user": "root", "life": "1h", "name": "one", "host": "127.0.0.1"}))(t)
	wants := func(status int, text string) {
		t.Helper()
		for _, whose := range []string{"client", "member"} {
			if got, said := c[0].administer(t, http.MethodPost, "/kvd/cluster/certificates/"+whose, string(question)); got != status || !strings.Contains(said, text) {
				t.Errorf("%s: %d %s", whose, got, said)
			}
		}
	}
	const staysValid = "a certificate stays valid after authentication is enabled"
	wants(http.StatusBadRequest, staysValid)
	for _, page := range []string{"POST invitations", "DELETE invitations/0123456789ab", "POST rotation", "PUT authority", "PUT policy", "DELETE certificates/app"} {
		method, path, _ := strings.Cut(page, " ")
		for _, m := range c {
			if _, said := m.administer(t, method, "/kvd/cluster/"+path, "{}"); !strings.Contains(said, staysValid) {
				t.Errorf("%s on %s: %s", page, m.name, said)
			}
		}
	}
	c.appointOperator(t)
	wants(http.StatusOK, "LS0tLS1CRUdJTi") // the start of a PEM block, in base64
	elsewhere := strings.Replace(string(question), `"127.0.0.1"`, `"fd00::7"`, 1)
	if _, said := c[0].administer(t, http.MethodPost, "/kvd/cluster/certificates/member", elsewhere); !strings.Contains(said, "kvctl member add one --peer-urls=https://[fd00::7]:2380") {
		t.Errorf("a member that is not there is to be added by %s", said)
	}
}

func TestRemovedMembersCertificateIsRejected(t *testing.T) {
	t.Parallel()
	c := startSecured(t, 3)
	c.appointOperator(t)
	one, two, lost := c[0], c[1], c[2]
	if peers, clients := lost.tryPorts(t, two); peers != http.StatusOK || clients != nil {
		t.Fatalf("a member is answered %d, %v", peers, clients)
	}
	client := testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{"https://" + one.client}, TLS: c.clientConfig(t, "root"), Logger: zap.NewNop()}))(t)
	defer client.Close()
	id := uint64(pki.MemberOf(presented(t, lost.client)[0]))
	stolen := lost.holdAsMember(t, two)
	testkit.Must(t, lost.stop(t)) // The member never learns of its removal.
	testkit.Within(t, firstValidity, "the cluster is well for long enough to lose a member", func() bool {
		_, err := client.MemberRemove(t.Context(), id)
		return err == nil || errors.Is(err, rpctypes.ErrMemberNotFound)
	})
	refuses := func(m *securedMember) bool {
		peers, clients := lost.tryPorts(t, m)
		return peers == http.StatusGone && clients != nil
	}
	testkit.Within(t, firstValidity, "one refuses it", func() bool { return refuses(one) })
	testkit.Within(t, firstValidity, "two refuses it", func() bool { return refuses(two) })
	stolen.expectClosed(t)
	lost.instance = run(t, Inputs{Config: configured(t, lost.flags()...)})
	var removed *RemovedError
	if err := lost.wait(t); !errors.As(err, &removed) {
		t.Errorf("it comes back, and does not hear that it was removed: %v", err)
	}
	thief := c.revokeClient(t)
	testkit.Must(t, two.stop(t))
	two.instance = run(t, Inputs{Config: configured(t, two.flags()...)})
	two.ready(t)
	if !refuses(two) {
		t.Error("it is let in again after a restart")
	}
	for _, m := range []*securedMember{one, two} {
		if _, err := m.handshake(t, thief); err == nil {
			t.Errorf("%s lets in a program whose certificate was revoked", m.name)
		}
	}
}

// tlsConfig returns the TLS configuration of a client that has a copy of the member's certificate and
// key.
func (m *securedMember) tlsConfig(t *testing.T, cert string) *tls.Config {
	t.Helper()
	dir := filepath.Join(m.dir, pki.TLSDirectory)
	own := testkit.Value(tls.LoadX509KeyPair(filepath.Join(dir, cert), filepath.Join(dir, pki.KeyFile)))(t)
	return &tls.Config{Certificates: []tls.Certificate{own}, InsecureSkipVerify: true}
}

// openConns is a set of connections that their clients keep open.
type openConns []net.Conn

// hold opens a connection, completes one request on it, and leaves it open.
func hold(t *testing.T, address string, as *tls.Config) net.Conn {
	t.Helper()
	conn := testkit.Value(tls.Dial("tcp", address, as))(t)
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
	fmt.Fprint(conn, "GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
	testkit.Value(conn.Read(make([]byte, 1)))(t)
	return conn
}

// holdAsMember connects to both ports of another member with this member's current certificates.
func (m *securedMember) holdAsMember(t *testing.T, other *securedMember) openConns {
	t.Helper()
	return openConns{hold(t, other.peer, m.tlsConfig(t, pki.PeerFile)), hold(t, other.client, m.tlsConfig(t, pki.ClientFile))}
}

func (h openConns) expectClosed(t *testing.T) {
	t.Helper()
	for i, conn := range h {
		testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
		if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("connection %d goes on", i)
		}
	}
}

func TestClientWithARenewedCertificateSurvivesExpiryOfTheOldOne(t *testing.T) {
	t.Parallel() // This test spends most of its time waiting.
	c := startSecured(t, 1)
	a := testkit.Value(pki.Open(c[0].files))(t)
	key, text, err := pki.NewKey()
	testkit.Must(t, err)
	renewed := c.clientConfig(t, "app")
	made := testkit.Value(a.SignClient(key.Public(), "app", 10*time.Second))(t)
	first := testkit.Value(tls.X509KeyPair(made.Certificate, text))(t)
	forgotten := hold(t, c[0].client, &tls.Config{Certificates: []tls.Certificate{first}, RootCAs: renewed.RootCAs})

	shown := make(chan *tls.Certificate, 1)
	shown <- &first
	conn := testkit.Value(grpc.NewClient(c[0].client, grpc.WithTransportCredentials(credentials.NewTLS(renewing(renewed.RootCAs, shown, &renewed.Certificates[0])))))(t)
	defer conn.Close()
	from := map[string]bool{}
	testkit.Within(t, firstValidity, "the program calls by another connection", func() bool {
		var by peer.Peer
		testkit.Value(pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")}, grpc.Peer(&by)))(t)
		from[by.LocalAddr.String()] = true
		return len(from) > 1
	})
	if late := time.Since(first.Leaf.NotAfter); late < 0 {
		t.Errorf("it was sent away %v early", -late)
	}
	openConns{forgotten}.expectClosed(t)
}

// renewing returns the TLS configuration of a client that presents the certificates in first, and
// then always later.
func renewing(roots *x509.CertPool, first chan *tls.Certificate, later *tls.Certificate) *tls.Config {
	return &tls.Config{RootCAs: roots, GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		select {
		case cert := <-first:
			return cert, nil
		default:
			return later, nil
		}
	}}
}
