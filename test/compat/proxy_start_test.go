package compat

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// proxyBefore starts a proxy of a cluster that one of its members names.
func proxyBefore(t *testing.T, m *oracle.Member, o oracle.Options) *oracle.Member {
	t.Helper()
	if o.Proxy == "" {
		o.Proxy = "on"
	}
	if o.Cluster == "" {
		o.Cluster = m.Name + "=" + m.PeerURL
	}
	o.Args = append([]string{"--proxy-refresh-interval=200ms"}, o.Args...)
	return oracle.Start(t, oracle.Kvd(t), o)
}

// wantServed asks for a key through a server.
func wantServed(t *testing.T, m *oracle.Member, key, want string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), oracle.SettleTimeout)
	defer cancel()
	r, err := pb.NewKVClient(m.Dial()).Range(ctx, &pb.RangeRequest{Key: []byte(key)})
	if err != nil || len(r.Kvs) != 1 || string(r.Kvs[0].Value) != want {
		t.Errorf("%s answers %v, %v, want %s", m.Name, r, err, want)
	}
}

// waitProxyState waits for a proxy's state file and returns the peer URLs in it.
func waitProxyState(t *testing.T, dir string, done func(urls []string) bool) []string {
	t.Helper()
	var state struct{ PeerURLs []string }
	testkit.Retry(t, "the state file", func(context.Context) error {
		data, err := os.ReadFile(filepath.Join(dir, "proxy", "cluster"))
		if err != nil {
			return err
		}
		if err := json.Unmarshal(data, &state); err != nil {
			t.Fatalf("the state file is half written: %v: %q", err, data)
		}
		if !done(state.PeerURLs) {
			return fmt.Errorf("it has %q", state.PeerURLs)
		}
		return nil
	})
	return state.PeerURLs
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func TestDataDirectoryDeterminesProxyMode(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	mustPut(t, m.Client(), "k", "v")
	dir := filepath.Join(t.TempDir(), "data")

	p := proxyBefore(t, m, oracle.Options{Name: "empty", DataDir: dir})
	wantServed(t, p, "k", "v")
	if urls := waitProxyState(t, dir, func(urls []string) bool { return len(urls) > 0 }); !slices.Equal(urls, []string{m.PeerURL}) {
		t.Errorf("the state file lists %q", urls)
	}
	if exists(filepath.Join(dir, "member")) {
		t.Error("a proxy has made a member's directory")
	}
	p.Stop()

	// What is a proxy stays one, whatever the option says, and need not advertise.
	p = oracle.Launch(t, oracle.Kvd(t), oracle.Options{
		Name: "off", DataDir: dir, Proxy: "off", Cluster: p.Cluster,
	})
	p.WaitReady()
	wantServed(t, p, "k", "v")
	p.Stop()

	// And so does what is a member.
	m.Stop()
	m.Args = append(m.Args, "--proxy=on")
	m.Restart()
	wantServed(t, m, "k", "v")
	m.WaitLog("ignoring the proxy option")
	m.Stop()

	testkit.Must(t, os.Mkdir(filepath.Join(m.DataDir, "proxy"), 0o700))
	m.Relaunch()
	m.WantFailure(t, 78, "both member and proxy directories exist")
	for _, path := range []string{"member", "proxy"} {
		if !exists(filepath.Join(m.DataDir, path)) {
			t.Errorf("the refusal has removed %s", path)
		}
	}
}

func TestCorruptProxyStateFileIsRejected(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	testkit.Must(t, os.Mkdir(filepath.Join(dir, "proxy"), 0o700))
	testkit.Must(t, os.WriteFile(filepath.Join(dir, "proxy", "cluster"), []byte(`{"PeerURLs":[`), 0o600))
	p := oracle.Launch(t, oracle.Kvd(t), oracle.Options{DataDir: dir, Proxy: "on", Cluster: "m=http://127.0.0.1:1"})
	p.WantFailure(t, 78, filepath.Join(dir, "proxy", "cluster"), "remove the file")
}

func TestProxyModeCanBeSetInTOML(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	mustPut(t, m.Client(), "k", "v")
	file := filepath.Join(t.TempDir(), "kvd.toml")
	address := "http://" + testkit.FreeAddress(t)
	text := "data-dir = \"" + filepath.Join(t.TempDir(), "data") + "\"\nproxy = \"readonly\"\ninitial-cluster = \"m1=" + m.PeerURL + "\"\nlisten-client-urls = [\"" + address + "\"]\n"
	testkit.Must(t, os.WriteFile(file, []byte(text), 0o600))
	p := oracle.Start(t, oracle.Kvd(t), oracle.Options{Proxy: oracle.ByFile, ClientURL: address, Args: []string{"--config-file", file}})
	wantServed(t, p, "k", "v")
}

func TestFullDiscoveryFallsBackToProxyOrExits(t *testing.T) {
	t.Parallel()
	r := newRegistry(t, oracle.Etcd(t), "1")
	first := discovering(t, r, "m1")
	m := oracle.Start(t, oracle.Kvd(t), first)
	mustPut(t, m.Client(), "k", "v")

	late := discovering(t, r, "m2", "--discovery-fallback=exit")
	refused := oracle.Launch(t, oracle.Kvd(t), late)
	refused.WantFailure(t, 78, "cluster is full")

	// The default is to become a proxy, which finds the members by what discovery says.
	p := oracle.Launch(t, oracle.Kvd(t), discovering(t, r, "m3"))
	testkit.Must(t, testkit.RetryFor(2*testkit.Timeout, func(context.Context) error { return isReady(p) }))
	wantServed(t, p, "k", "v")
	waitProxyState(t, p.DataDir, func(urls []string) bool { return slices.Equal(urls, []string{m.PeerURL}) })
	if exists(filepath.Join(p.DataDir, "member")) {
		t.Error("a member's directory is left behind")
	}
	if rows := r.registered(t, 1); len(rows) != 1 {
		t.Errorf("the proxy has registered: %q", rows)
	}

	// From then on it is one, and discovery is not asked.
	p.Kill()
	r.Kill()
	p.Relaunch()
	testkit.Must(t, testkit.RetryFor(2*testkit.Timeout, func(context.Context) error { return isReady(p) }))
	wantServed(t, p, "k", "v")
}

// A process that is configured as a proxy only reads the registrations.
func TestProxyUsesDiscoveryWithoutRegistering(t *testing.T) {
	t.Parallel()
	r := newRegistry(t, oracle.Etcd(t), "1")
	o := discovering(t, r, "p")
	p := oracle.Launch(t, oracle.Kvd(t), oracle.Options{Proxy: "on", Args: o.Args})
	m := oracle.Start(t, oracle.Kvd(t), discovering(t, r, "m1"))
	mustPut(t, m.Client(), "k", "v")
	testkit.Must(t, testkit.RetryFor(2*testkit.Timeout, func(context.Context) error { return isReady(p) }))
	wantServed(t, p, "k", "v")
	if rows := r.registered(t, 1); len(rows) != 1 || !strings.Contains(rows[0], "m1=") {
		t.Errorf("registered are %q", rows)
	}
}

// isReady checks only the HTTP endpoint, because a proxy does not report versions.
func isReady(m *oracle.Member) error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	status, body, err := m.Get(ctx, "/readyz")
	if err == nil && status != 200 {
		err = errors.New(body)
	}
	return err
}

// What the state file says is used with what is configured: either may be stale.
func TestProxyFindsAClusterThatMoved(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	mustPut(t, m.Client(), "k", "v")
	gone := "http://" + testkit.FreeAddress(t)
	for _, c := range []struct{ name, state, configured string }{
		{"the file is stale", gone, m.PeerURL},
		{"the configured cluster is stale", m.PeerURL, gone},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			testkit.Must(t, os.Mkdir(filepath.Join(dir, "proxy"), 0o700))
			state := []byte(`{"PeerURLs":["` + c.state + `"]}`)
			testkit.Must(t, os.WriteFile(filepath.Join(dir, "proxy", "cluster"), state, 0o600))
			p := proxyBefore(t, m, oracle.Options{DataDir: dir, Cluster: "x=" + c.configured})
			wantServed(t, p, "k", "v")
			waitProxyState(t, dir, func(urls []string) bool { return slices.Equal(urls, []string{m.PeerURL}) })
		})
	}
}
