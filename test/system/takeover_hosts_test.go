package system

import (
	"bufio"
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// etcdCluster is three hosts that run etcd and have kvd installed, and a client that writes to them.
type etcdCluster struct {
	hostGroup
	clientNamespace *oracle.Namespace
	load            *load
}

// newEtcdCluster boots three hosts and installs kvd. The options are for systemd-nspawn.
func newEtcdCluster(t *testing.T, d debian, options ...string) *etcdCluster {
	t.Helper()
	p, network := fixtures(t), oracle.NewNetwork(t)
	c := &etcdCluster{clientNamespace: network.Join("client", "host0", hostAddress(3))}
	for i := range 3 {
		name := fmt.Sprint("kvd", i+1)
		c.hostGroup = append(c.hostGroup, d.newHostIn(t, name, network.Join(name, "host0", hostAddress(i)).Name, options...))
	}
	c.runConcurrently("apt-get install -y " + p.deb)
	return c
}

// test returns the test of the current step.
func (c *etcdCluster) test() *testing.T { return c.hostGroup[0].t }

// writeEach writes a file on each host, with $N replaced by the host's number.
func (g hostGroup) writeEach(path, content string) {
	g[0].t.Helper()
	for i, h := range g {
		h.write(path, strings.ReplaceAll(content, "$N", strconv.Itoa(i+1)))
	}
}

// runConcurrently runs a script that must succeed on all hosts at once.
func (g hostGroup) runConcurrently(script string) {
	t := g[0].t
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), commandTimeout)
	defer cancel()
	outputs, errs := make([][]byte, len(g)), make([]error, len(g))
	var running sync.WaitGroup
	for i, h := range g {
		running.Go(func() { outputs[i], errs[i] = h.command(ctx, script).Output() })
	}
	running.Wait()
	for i, err := range errs {
		if err != nil {
			t.Fatalf("%s: %s: %v\n%s", g[i].name, script, err, outputs[i])
		}
	}
}

// start starts etcd on all hosts, and then the load. It adds the endpoints to config.
func (c *etcdCluster) start(config clientv3.Config) {
	c.test().Helper()
	c.runConcurrently("systemctl daemon-reload && systemctl enable --now etcd")
	scheme := "http"
	if config.TLS != nil {
		scheme = "https"
	}
	for i, h := range c.hostGroup {
		h.expectEtcd()
		config.Endpoints = append(config.Endpoints, scheme+"://"+hostAddress(i)+":2379")
	}
	c.load = startLoad(c.test(), c.clientNamespace, config)
}

// measureEtcdPause measures a rolling restart of etcd as the control for expectNoPause, in the long
// run only. Call it before starting services that a restart of etcd would disturb.
func (c *etcdCluster) measureEtcdPause() {
	c.test().Helper()
	if !testkit.IsLong() {
		return
	}
	c.load.etcdPause = c.load.measurePause(c.test(), "rolling restart of etcd", func() {
		for _, h := range c.hostGroup {
			h.run("systemctl restart etcd")
			c.load.expectNoLoss(h.t) // It also waits until the member has caught up.
		}
	})
}

// takeOver moves hosts to kvd, one at a time. kvd must run as user.
func (c *etcdCluster) takeOver(user string, hosts ...*host) {
	c.test().Helper()
	for _, h := range hosts {
		c.load.expectNoPause(h.t, "takeover on "+h.name, func() {
			h.expect("kvd takeover --yes", "This member now runs kvd")
		})
		h.expectKvd()
		h.expectKvdUser(user)
	}
	c.load.expectNoLoss(c.test())
}

// rollBack returns all hosts to etcd, one at a time.
func (c *etcdCluster) rollBack() {
	c.test().Helper()
	for _, h := range c.hostGroup {
		c.load.expectNoPause(h.t, "rollback on "+h.name, func() {
			h.expect("kvd takeover --rollback --yes", "This member now runs etcd")
		})
		h.expectEtcd()
	}
	c.load.expectNoLoss(c.test())
}

// rebootEach reboots hosts one at a time, and calls check when a host has booted.
func (c *etcdCluster) rebootEach(check func(*host), hosts ...*host) {
	c.test().Helper()
	for _, h := range hosts {
		h.reboot()
		check(h)
		c.load.expectNoLoss(h.t)
	}
}

// reboot shuts the host down cleanly and boots it again.
func (h *host) reboot() {
	h.t.Helper()
	h.try("systemctl poweroff") // The shutdown may kill the command.
	testkit.Receive(h.t, h.name+" shuts down", h.ended)
	h.powerOff()
	h.boot()
}

// expectEtcd checks that etcd.service runs etcd and that kvd does not run.
func (h *host) expectEtcd() {
	h.t.Helper()
	h.expect("systemctl is-active etcd", "active")
	if running, want := h.run("pgrep -x 'etcd|kvd' || true"), h.property("etcd", "MainPID"); running != want {
		h.t.Fatalf("%s: the etcd and kvd processes are %q, want only process %s of etcd.service", h.name, running, want)
	}
	h.run("pgrep -x etcd")
}

// expectKvd checks that kvd serves from /var/lib/kvd, and that etcd.service is a placeholder.
func (h *host) expectKvd() {
	h.t.Helper()
	h.waitFor("systemctl is-active kvd", "active")
	h.run("test -s /etc/kvd/kvd.toml")
	// Only grep's status counts: ls fails if kvd closes a connection while its descriptors are listed.
	h.run("ls -l /proc/" + h.property("kvd", "MainPID") + "/fd | grep /var/lib/kvd/")
	h.expectFailure(1, "pgrep -ax etcd")
	if out, status := h.try("systemctl stop etcd"); status == 0 {
		h.t.Fatalf("%s: the placeholder for etcd.service could be stopped manually: %s", h.name, out)
	}
	h.waitFor("systemctl is-active etcd", "active")
	if pid := h.property("etcd", "MainPID"); pid != "0" {
		h.t.Fatalf("%s: etcd.service has process %s", h.name, pid)
	}
}

func (h *host) expectKvdUser(want string) {
	h.t.Helper()
	if got := h.run("ps -o user= -p " + h.property("kvd", "MainPID")); got != want {
		h.t.Fatalf("%s: kvd runs as %s, want %s", h.name, got, want)
	}
	if out := h.run("kvd config check 2>&1"); strings.Contains(out, "for the user") {
		h.t.Fatalf("%s: the check reports files that the running service can read:\n%s", h.name, out)
	}
}

// expectTakeoverFailure runs "kvd takeover", which must fail and print all the parts.
func (h *host) expectTakeoverFailure(flags string, parts ...string) {
	h.t.Helper()
	out, status := h.try("kvd takeover " + flags)
	if status == 0 {
		h.t.Fatalf("%s: kvd takeover %s succeeded:\n%s", h.name, flags, out)
	}
	testkit.Contains(h.t, out, parts...)
}

// killTakeover starts a takeover and sends it SIGKILL as soon as it prints text.
func (h *host) killTakeover(text string) {
	h.t.Helper()
	ctx, kill := context.WithTimeout(h.t.Context(), commandTimeout)
	defer kill()
	cmd := h.command(ctx, "kvd takeover --yes")
	lines := bufio.NewScanner(testkit.Value(cmd.StdoutPipe())(h.t))
	testkit.Must(h.t, cmd.Start())
	var output strings.Builder
	for lines.Scan() {
		output.WriteString(lines.Text() + "\n")
		if strings.Contains(lines.Text(), text) {
			kill()
		}
	}
	err := cmd.Wait()
	if out := output.String(); !strings.Contains(out, text) || strings.Contains(out, "now runs kvd") {
		h.t.Fatalf("%s: the takeover was not interrupted after %q (%v):\n%s", h.name, text, err, out)
	}
}

// hostState lists the configuration, the places where a takeover may store data, and the processes of
// both servers. It omits the sizes and times of data files, which change under load.
const hostState = `find /etc /usr/local /run/systemd/system -type d -printf '%p %u:%g %m\n' -o -printf '%p %u:%g %m %T@ %l\n'
find /var/lib/etcd /var/lib/kvd /var/backups -maxdepth 2 -printf '%p %u:%g %m\n'
systemctl show -p Id,ActiveState,InvocationID,MainPID etcd kvd`

// expectUnchanged checks that do changes nothing in hostState.
func (h *host) expectUnchanged(do func()) {
	h.t.Helper()
	before := strings.Split(h.run(hostState), "\n")
	do()
	after := strings.Split(h.run(hostState), "\n")
	for _, line := range before {
		if !slices.Contains(after, line) {
			h.t.Errorf("%s: only before the command: %s", h.name, line)
		}
	}
	for _, line := range after {
		if !slices.Contains(before, line) {
			h.t.Errorf("%s: only after the command: %s", h.name, line)
		}
	}
}

// download returns a cached directory with the named Debian packages and those of their
// dependencies that the hosts lack. It uses the mirror and the keys of the hosts' tree.
func (d debian) download(t *testing.T, names ...string) string {
	t.Helper()
	tree := hostTree(t, d)
	recipe := sha256.Sum256([]byte(strings.Join(names, " ")))
	path := fmt.Sprintf("%s-debs-%x", tree, recipe[:6])
	unlock := testkit.Value(oracle.Lock(filepath.Dir(tree)))(t)
	defer unlock()
	if _, err := os.Stat(path); err == nil {
		return path
	}
	state, making := t.TempDir(), path+".making"
	testkit.Must(t, os.RemoveAll(making))
	testkit.Must(t, os.MkdirAll(filepath.Join(making, "partial"), 0o755))
	testkit.Must(t, os.Mkdir(filepath.Join(state, "partial"), 0o755))
	options := []string{
		"-qq", "-o", "Acquire::Languages=none",
		"-o", "Dir::Etc::SourceList=" + tree + "/etc/apt/sources.list",
		"-o", "Dir::Etc::SourceParts=" + tree + "/etc/apt/sources.list.d",
		"-o", "Dir::Etc::TrustedParts=" + tree + "/etc/apt/trusted.gpg.d",
		"-o", "Dir::State::status=" + tree + "/var/lib/dpkg/status",
		"-o", "Dir::State::Lists=" + state,
		"-o", "Dir::Cache=" + state,
		"-o", "Dir::Cache::Archives=" + making,
		"-o", "APT::Sandbox::User=root", // apt's own user cannot enter the test's directory.
	}
	testkit.Output(t, "apt-get", slices.Concat(options, []string{"update", "--error-on=any"})...)
	testkit.Output(t, "apt-get", slices.Concat(options, []string{"install", "--download-only", "--no-install-recommends"}, names)...)
	testkit.Must(t, os.Rename(making, path))
	return path
}
