package patroni

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// grace is how long a rotation waits after the last use of the old CA: a sixth of the lifetime of
// member certificates.
const grace = 30 * time.Second

// site is a cluster with the built-in CA, and three applications that use it.
type site struct {
	t        *testing.T
	programs programs
	hosts    []*oracle.Host
	dir      string // holds the applications, and a directory of files for each
	patroni  *node
	dns      string               // CoreDNS's address
	running  map[string]*exec.Cmd // CoreDNS and Node.js
	checks   int

	dnsUp sync.Mutex // held during a probe, and during a restart that kvd has asked for
}

// prefixes maps each application's user to the prefix that docs/guides/clients.md lists.
var prefixes = map[string]string{"patroni": "/service/", "coredns": "/skydns/", "node": "/node/"}

// TestApplicationsSurviveRenewalAndRotation restarts an application only when kvd names it.
func TestApplicationsSurviveRenewalAndRotation(t *testing.T) {
	s := newSite(t)
	signer := s.hosts[0]
	s.wantService("the start")
	s.probeDNS()

	s.issue()
	said, _ := signer.Kvctl("doctor") // Its exit status depends on the machine's latency.
	named := s.named(`user\s+(\w+)\s+presents\s+from`, said)
	s.wantService("the renewal")
	s.restart(named)
	s.restartMembers()
	s.wantService("the rolling restart after the renewal")
	if said, _ = signer.Kvctl("doctor"); strings.Contains(said, "presents") {
		t.Errorf("doctor still names a client:\n%s", said)
	}

	signer.MustKvctl("cluster", "authority", "--certificate-life="+(6*grace).String())
	s.named(`kvctl client-certificate (\w+)`, signer.MustKvctl("cluster", "rotate"))
	s.issue()
	s.restartMembers()
	s.wantService("the rolling restart during the rotation")
	time.Sleep(grace + 5*time.Second) // The rotation must not end although its grace period has passed.
	if !s.rotating() {
		t.Fatal("the rotation has ended while applications use the old CA")
	}
	s.wantService("the grace period")
	s.restart(s.named(`user (\w+) at 127.0.0.1\n`, signer.MustKvctl("cluster", "rotate", "--status")))
	testkit.Within(t, waitTimeout, "the rotation ends", func() bool { return !s.rotating() })
	s.wantService("the rotation")
	s.restartMembers()
	s.wantService("the rolling restart after the rotation")

	// These files contain only the new CA, while members still present the cross-signed one.
	s.issue()
	s.restart([]string{"coredns", "node", "patroni"})
	s.wantService("the removal of the old CA from ca.crt")
}

func newSite(t *testing.T) *site {
	installation := os.Getenv("KVD_TEST_APPLICATIONS")
	if installation == "" {
		testkit.SkipExpected(t, "make ci SUITE=e2e/applications runs it")
	}
	dir, err := os.MkdirTemp("", "kvd-applications-") //nolint:usetesting // another user must be able to enter it
	testkit.Must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	testkit.Must(t, os.Chmod(dir, 0o755))
	s := &site{t: t, programs: installed(t), dir: dir, dns: testkit.FreeAddress(t), running: map[string]*exec.Cmd{}}
	s.run("cp", "-r", installation+"/coredns/bin", installation+"/node/node_modules", "testdata/application.js", dir)
	s.formCluster()

	signer := s.hosts[0]
	for user, prefix := range prefixes {
		signer.MustKvctl("role", "add", user)
		signer.MustKvctl("role", "grant-permission", user, "readwrite", "--prefix", prefix)
	}
	s.issue("--ttl=240h") // doctor warns of these certificates.
	const password = "a-password-for-the-JSON-API"
	s.run("sh", "-c", `echo "$1" | "$2" --endpoints="$3" --command-timeout=1m user passwd patroni --interactive=false`,
		"sh", password, oracle.Kvctl(t).Path, "unix://"+signer.Socket())
	for user := range prefixes {
		if as := s.programs.as; as != nil {
			s.run("chown", "-R", fmt.Sprint(as.Uid, ":", as.Gid), filepath.Join(dir, user))
		}
	}
	files := filepath.Join(dir, "patroni")
	s.patroni = newNode(t, s.programs, "a", map[string]any{
		"protocol": "https", "hosts": strings.ReplaceAll(strings.Join(s.endpoints(), ","), "https://", ""), "use_proxies": true,
		"cacert": files + "/ca.crt", "cert": files + "/patroni.crt", "key": files + "/patroni.key", "username": "patroni", "password": password,
	}, 61)
	_, port, _ := strings.Cut(s.dns, ":")
	corefile := fmt.Sprintf("example.test:%s {\nbind 127.0.0.1\nerrors\netcd {\nendpoint %s\ntls coredns.crt coredns.key ca.crt\n}\n}\n", port, strings.Join(s.endpoints(), " "))
	testkit.Must(t, os.WriteFile(filepath.Join(dir, "Corefile"), []byte(corefile), 0o644))
	t.Cleanup(func() {
		for user := range s.running {
			s.stop(user)
			if t.Failed() {
				log, _ := os.ReadFile(filepath.Join(dir, user+".log"))
				t.Logf("%s wrote:\n%s", user, log[max(0, len(log)-4<<10):])
			}
		}
	})
	signer.MustKvctl("put", "/skydns/test/example/probe", `{"host":"192.0.2.1"}`)
	s.restart([]string{"patroni", "coredns", "node"})
	return s
}

func (s *site) run(command ...string) {
	s.t.Helper()
	if out, err := exec.CommandContext(s.t.Context(), command[0], command[1:]...).CombinedOutput(); err != nil {
		s.t.Fatalf("%q: %v: %s", command, err, out)
	}
}

func (s *site) formCluster() {
	for _, name := range []string{"one", "two", "three"} {
		s.hosts = append(s.hosts, oracle.NewHost(s.t, name, "heartbeat-interval = 500", "election-timeout = 5000", "auth-token-ttl = 30"))
	}
	token := regexp.MustCompile(`kvd1-\S+`).FindString(s.hosts[0].CreateCluster())
	for _, h := range s.hosts[1:] {
		h.JoinCluster(token)
	}
}

func (s *site) endpoints() (all []string) {
	for _, h := range s.hosts {
		all = append(all, "https://127.0.0.1:"+h.ClientPort)
	}
	return all
}

// issue issues or renews all certificates in place.
func (s *site) issue(flags ...string) {
	for user := range prefixes {
		s.hosts[0].MustKvctl(append([]string{"client-certificate", user, "--role=" + user, "--dir=" + filepath.Join(s.dir, user)}, flags...)...)
	}
}

// named returns the users that kvd's output names. They must include those that read their files
// only once.
func (s *site) named(pattern, said string) (users []string) {
	s.t.Helper()
	s.t.Logf("kvctl said:\n%s", said)
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(said, -1) {
		users = append(users, match[1])
	}
	if !slices.Contains(users, "coredns") || !slices.Contains(users, "node") {
		s.t.Fatalf("the output names only %q", users)
	}
	return slices.Compact(users)
}

func (s *site) rotating() bool {
	return strings.Count(s.hosts[0].MustKvctl("cluster", "certificates"), "signing for clients") > 1
}

func (s *site) restartMembers() {
	for _, h := range s.hosts {
		h.Stop()
		h.Restart()
	}
}

// restart starts or restarts applications.
func (s *site) restart(users []string) {
	s.dnsUp.Lock()
	defer s.dnsUp.Unlock()
	for _, user := range users {
		switch user {
		case "patroni":
			s.patroni.kill()
			s.patroni.start()
			s.patroni.eventually("it leads", s.patroni.leads)
		case "coredns":
			s.start(user, filepath.Join(s.dir, "bin", "coredns"), "-conf", "../Corefile")
			testkit.Within(s.t, waitTimeout, "CoreDNS starts", func() bool { return s.resolve("probe") == nil })
		case "node":
			s.start(user, append([]string{"node", "../application.js"}, s.endpoints()...)...)
		}
	}
}

func (s *site) start(user string, command ...string) {
	s.stop(user)
	log := testkit.Value(os.OpenFile(filepath.Join(s.dir, user+".log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644))(s.t)
	defer log.Close()
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = filepath.Join(s.dir, user), log, log
	cmd.Env = []string{"HOME=" + cmd.Dir}
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: s.programs.as}
	testkit.Must(s.t, cmd.Start())
	s.running[user] = cmd
}

func (s *site) stop(user string) {
	if cmd := s.running[user]; cmd != nil {
		cmd.Process.Kill()
		cmd.Wait()
	}
}

func (s *site) resolve(name string) error {
	resolver := net.Resolver{PreferGo: true, Dial: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", s.dns)
	}}
	_, err := resolver.LookupIP(context.Background(), "ip4", name+".example.test.")
	return err
}

// probeDNS queries CoreDNS until the test ends. No query may fail.
func (s *site) probeDNS() {
	var prober sync.WaitGroup
	s.t.Cleanup(prober.Wait)
	prober.Go(func() {
		for ; s.t.Context().Err() == nil; time.Sleep(200 * time.Millisecond) {
			s.dnsUp.Lock()
			err := s.resolve("probe")
			s.dnsUp.Unlock()
			if err != nil {
				s.t.Errorf("a DNS query has failed: %v", err)
			}
		}
	})
}

// wantService checks that each application exchanges new data with the cluster, and that Patroni has
// never demoted its primary. Nothing restarts an application that has exited.
func (s *site) wantService(after string) {
	t, signer := s.t, s.hosts[0]
	t.Helper()
	s.checks++
	name := fmt.Sprint("check", s.checks)
	signer.MustKvctl("put", "/skydns/test/example/"+name, `{"host":"192.0.2.2"}`)
	if err := s.resolve(name); err != nil {
		t.Fatalf("after %s: CoreDNS: %v", after, err)
	}
	testkit.Within(t, waitTimeout, "Node.js responds after "+after, func() bool {
		signer.MustKvctl("put", "/node/ping", name)
		return strings.Contains(signer.MustKvctl("get", "/node/pong"), name)
	})
	status := func() string { return signer.MustKvctl("get", "/service/kvd/status") }
	before := status()
	s.patroni.do("CREATE TABLE " + name + " (word text)")
	s.patroni.eventually("it publishes its WAL position after "+after, func() bool { return status() != before })
	if log := testkit.Value(os.ReadFile(s.patroni.path("log")))(t); strings.Contains(strings.ToLower(string(log)), "demot") {
		t.Fatalf("after %s: Patroni has demoted its primary", after)
	}
	t.Logf("all applications work after %s", after)
}
