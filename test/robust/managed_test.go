package robust

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"kvd/test/oracle"
)

// A managed host has a member that is started by its configuration file, as the service is, and
// is set up by the commands that administrators use.
type managed struct {
	*oracle.Member // its process; nil before the first start
	t              *testing.T
	name, dir      string
	file           string // configuration
	peers, clients string // ports
	address        string // by which the others know it
	space          *space // nil: that of this process

	// disturbances is odd while the member is down or about to be, and has grown since a call
	// began that may have failed for that.
	disturbances atomic.Int64
}

// newManaged makes a host whose configuration has some lines. In memory no slow disk holds
// certificates up that end soon.
func newManaged(t *testing.T, name string, lines ...string) *managed {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "kvd-test-") //nolint:usetesting // TempDir is on a disk
	if err != nil {
		dir = t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	h := &managed{t: t, name: name, address: "127.0.0.1", dir: dir, file: filepath.Join(dir, "kvd.toml")}
	h.peers, h.clients = port(t), port(t)
	h.configure(append([]string{
		fmt.Sprintf("data-dir = %q", h.data("")), fmt.Sprintf("local-socket = %q", h.socket()),
		fmt.Sprintf("system-users = [\"%d=root\"]", os.Getuid()),
		"heartbeat-interval = 500", "election-timeout = 20000", // a busy machine is not to cost a leader
	}, lines...)...)
	return h
}

func port(t *testing.T) string {
	t.Helper()
	_, port, err := net.SplitHostPort(oracle.FreeAddress(t))
	if err != nil {
		t.Fatal(err)
	}
	return port
}

func (h *managed) configure(lines ...string) {
	h.t.Helper()
	if err := os.WriteFile(h.file, []byte(strings.Join(lines, "\n")+"\n"), 0o600); err != nil {
		h.t.Fatal(err)
	}
}

func (h *managed) data(name string) string { return filepath.Join(h.dir, "data", name) }
func (h *managed) socket() string          { return filepath.Join(h.dir, "s") }

// cluster runs "kvd cluster …", which is to succeed.
func (h *managed) cluster(args ...string) string {
	h.t.Helper()
	args = append(append([]string{"cluster"}, args...),
		"--config-file="+h.file, "--name="+h.name, "--address="+h.address, "--peer-port="+h.peers, "--client-port="+h.clients, "--no-start", "--yes")
	kvd := oracle.Kvd(h.t)
	if h.space != nil {
		enter := h.space.enter()
		kvd.Path, args = enter[0], slices.Concat(enter[1:], []string{kvd.Path}, args)
	}
	return kvd.MustRun(h.t, args...)
}

// kvctl runs kvctl as an administrator of the host.
func (h *managed) kvctl(args ...string) (string, error) {
	h.t.Helper()
	return oracle.Kvctl(h.t).Run(h.t, append([]string{"--endpoints=unix://" + h.socket(), "--command-timeout=50s"}, args...)...)
}

func (h *managed) mustKvctl(args ...string) string {
	h.t.Helper()
	said, err := h.kvctl(args...)
	if err != nil {
		h.t.Fatalf("%s: kvctl %q: %v\n%s", h.name, args, err, said)
	}
	return said
}

// launch starts the member for the first time, and does not wait for it.
func (h *managed) launch() {
	h.t.Helper()
	o := oracle.Options{
		Name: h.name, Proxy: oracle.ByFile, Args: []string{"--config-file=" + h.file}, ClientURL: "http://localhost",
		Connect: func(ctx context.Context, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", h.socket())
		},
	}
	if h.space != nil {
		o.Under = h.space.enter()
	}
	h.Member = oracle.Launch(h.t, oracle.Kvd(h.t), o)
}

// ready waits until the member serves.
func (h *managed) ready() {
	h.t.Helper()
	if err := h.Ready(oracle.ReadyWithin); err != nil {
		h.t.Fatalf("%s: %v", h.name, err)
	}
}

// disturb ends the member by one of its methods, and starts it again.
func (h *managed) disturb(end func()) {
	h.t.Helper()
	h.disturbances.Add(1)
	end()
	h.Restart()
	h.disturbances.Add(1)
}

// mayFail reports whether a call may have failed that began when disturbances were so many.
func (h *managed) mayFail(before int64) bool {
	return before%2 == 1 || h.disturbances.Load() != before
}

var token = regexp.MustCompile(`kvd1-\S+`)

// founded returns a cluster that three commands have made. Its first host has the keys, and gives them to another.
func founded(t *testing.T) []*managed {
	t.Helper()
	return found(t, newManaged(t, "one"), newManaged(t, "two"), newManaged(t, "three"))
}

// found makes such a cluster of some hosts.
func found(t *testing.T, all ...*managed) []*managed {
	t.Helper()
	one := all[0]
	one.cluster("create")
	one.launch()
	one.ready()
	word := token.FindString(one.cluster("create"))
	for _, h := range all[1:] {
		h.cluster("join", word)
		h.launch()
		if err := within(healsIn, func(context.Context) error { _, err := os.Stat(h.socket()); return err }); err != nil {
			t.Fatal(err)
		}
		h.cluster("join", word)
		h.ready()
	}
	return all
}

// awaitSigners waits until so many of the hosts have the authority's keys.
func awaitSigners(t *testing.T, hosts []*managed, want int) {
	t.Helper()
	if err := within(healsIn, func(context.Context) error {
		var names []string
		for _, h := range hosts {
			if _, err := os.Stat(h.data("authority/keys")); err == nil {
				names = append(names, h.name)
			}
		}
		if len(names) != want {
			return fmt.Errorf("the keys are on %v", names)
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
}
