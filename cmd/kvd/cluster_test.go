package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/freeport"
)

// smallHost is a host of a test: a configuration, a data directory and two ports of
// loopback.
type smallHost struct {
	dir, file          string
	name               string
	address            string
	peerPort, userPort string
}

func newSmallHost(t *testing.T, name string) *smallHost {
	t.Helper()
	h := &smallHost{dir: t.TempDir(), name: name, address: "127.0.0.1"}
	h.file = filepath.Join(h.dir, "kvd.toml")
	_, h.peerPort, _ = net.SplitHostPort(freeport.Address(t))
	_, h.userPort, _ = net.SplitHostPort(freeport.Address(t))
	text := fmt.Sprintf("data-dir = %q\nlocal-socket = %q\nsystem-users = [\"%d=root\"]\n", h.data(), h.socket(), os.Getuid())
	must(t, os.WriteFile(h.file, []byte(text), 0o600))
	return h
}

func (h *smallHost) data() string   { return filepath.Join(h.dir, "data") }
func (h *smallHost) socket() string { return filepath.Join(h.dir, "s") }

// setting is a command that sets the host up.
func (h *smallHost) setting(t *testing.T, up ...string) *exec.Cmd {
	t.Helper()
	return command(t, nil, append(slices.Concat([]string{"cluster"}, up), "--config-file="+h.file, "--name="+h.name,
		"--address="+h.address, "--peer-port="+h.peerPort, "--client-port="+h.userPort, "--no-start", "--yes")...)
}

// set runs a command that sets the host up, and returns what it says.
func (h *smallHost) set(t *testing.T, up ...string) (status int, said string) {
	t.Helper()
	p := launch(t, h.setting(t, up...))
	select { // a member that gets its vote has more to do than others that a test waits for
	case <-p.ended:
	case <-time.After(4 * patience):
	}
	return p.status(t), p.said()
}

func (h *smallHost) sets(t *testing.T, want string, up ...string) string {
	t.Helper()
	status, said := h.set(t, up...)
	if status != 0 || !strings.Contains(said, want) {
		t.Fatalf("%s: %q: status %d, want %q in\n%s", h.name, up, status, want, said)
	}
	return said
}

// start runs the member until the test ends.
func (h *smallHost) start(t *testing.T) *process {
	t.Helper()
	return launch(t, command(t, nil, "--config-file="+h.file))
}

// awaitSocket waits until the member can be asked for.
func (h *smallHost) awaitSocket(t *testing.T) {
	t.Helper()
	for limit := time.Now().Add(patience); ; time.Sleep(10 * time.Millisecond) {
		if _, err := os.Stat(h.socket()); err == nil {
			return
		}
		if time.Now().After(limit) {
			t.Fatalf("%s has no local socket", h.name)
		}
	}
}

// client is a client of the local socket.
func (h *smallHost) client(t *testing.T) *clientv3.Client {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{"unix://" + h.socket()}, DialTimeout: patience, Logger: zap.NewNop()})
	must(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

var tokenWord = regexp.MustCompile(`kvd1-\S+`)

// found makes a host the first member, and returns a token.
func found(t *testing.T) (h *smallHost, token string) {
	t.Helper()
	h = newSmallHost(t, "one")
	h.sets(t, "Start the member now", "create")
	h.start(t).hear(t, "ready to serve client requests")
	said := h.sets(t, "kvd cluster join kvd1-", "create")
	contains(t, said, `auto-compaction-retention = "1h"`) // a cluster that nobody compacts is full some day
	return h, tokenWord.FindString(said)
}

func TestThreeCommandsMakeACluster(t *testing.T) {
	one, token := found(t)
	var others []*smallHost
	for _, name := range []string{"two", "three"} {
		h := newSmallHost(t, name)
		others = append(others, h)
		h.sets(t, "Start the member now", "join", token)
		h.start(t)
		h.awaitSocket(t)
		h.sets(t, "This host is a member of the cluster, and votes.", "join", token)
		h.sets(t, "votes", "join", token) // and once more, when all is done
	}
	others[0].sets(t, "votes", "join", tokenWord.FindString(one.sets(t, "kvd cluster join kvd1-", "create"))) // by another token, too
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	c := one.client(t)
	list, err := c.MemberList(ctx)
	must(t, err)
	for _, m := range list.Members {
		if m.IsLearner || !strings.HasPrefix(m.PeerURLs[0], "https://") || !strings.HasPrefix(m.ClientURLs[0], "https://") {
			t.Errorf("a member is %v", m)
		}
	}
	if len(list.Members) != 3 {
		t.Errorf("%d members", len(list.Members))
	}
	if status, err := c.AuthStatus(ctx); err != nil || !status.Enabled {
		t.Errorf("authentication is %v, %v", status, err)
	}
	all, err := c.Get(ctx, "", clientv3.WithPrefix())
	must(t, err)
	if all.Count != 0 {
		t.Errorf("%d keys are visible", all.Count)
	}
	for _, port := range []string{one.peerPort, one.userPort} { // nobody gets in without a certificate
		conn, err := tls.Dial("tcp", "127.0.0.1:"+port, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"http/1.1"}})
		if err == nil {
			conn.SetReadDeadline(time.Now().Add(patience))
			_, err = conn.Read(make([]byte, 1))
			conn.Close()
		}
		if err == nil || !strings.Contains(err.Error(), "certificate required") {
			t.Errorf("port %s without a certificate: %v", port, err)
		}
	}
	newCorporation(t).signsFor(t, one, others...)
}

func TestAMemberThatRunsBecomesTheFirstWithItsData(t *testing.T) {
	one := newSmallHost(t, "one")
	one.address = "127.0.0.2" // by which others reach it
	settings := read(t, one.file)
	plain, peers := "http://127.0.0.1:"+one.userPort, "http://127.0.0.1:"+one.peerPort
	present := fmt.Appendf(nil, "%sname = \"one\"\nlisten-client-urls = %q\nadvertise-client-urls = %[2]q\nlisten-peer-urls = %q\ninitial-advertise-peer-urls = %[3]q\n", settings, plain, peers)
	must(t, os.WriteFile(one.file, present, 0o600))
	member := one.start(t)
	member.hear(t, "ready to serve client requests")
	_, err := dial(t, plain).Put(limited(t), "greeting", "hello")
	must(t, err)
	if status, said := one.set(t, "create"); status != 78 || !strings.Contains(said, "listen-client-urls is") {
		t.Errorf("what stands in the file is not spared: %d %s", status, said)
	}
	must(t, os.WriteFile(one.file, []byte(settings), 0o600)) // as by default
	member.signal(t, syscall.SIGTERM)
	member.status(t)
	if status, said := one.set(t, "create"); status != 78 || !strings.Contains(said, "a member that does not run: start it") {
		t.Errorf("it takes data that nobody vouches for: %d %s", status, said)
	}
	must(t, os.WriteFile(one.file, present, 0o600))
	member = one.start(t)
	member.hear(t, "ready to serve client requests")
	must(t, os.WriteFile(one.file, []byte(settings), 0o600))
	one.sets(t, "Start the member now", "create")
	member.signal(t, syscall.SIGTERM)
	member.status(t)
	if status, said := one.set(t, "create"); status != 0 || !strings.Contains(said, "Start the member now") {
		t.Errorf("%d %s", status, said)
	}
	one.start(t).hear(t, "ready to serve client requests")
	token := tokenWord.FindString(one.sets(t, "kvd cluster join kvd1-", "create"))
	got, err := dial(t, plain).Get(limited(t), "greeting")
	must(t, err)
	if got.Count != 1 {
		t.Error("the data is gone")
	}
	two := newSmallHost(t, "two")
	two.sets(t, "Start the member now", "join", token)
	two.start(t)
	two.awaitSocket(t)
	two.sets(t, "votes", "join", token)
	list, err := one.client(t).MemberList(limited(t))
	must(t, err)
	for _, m := range list.Members {
		if !strings.HasPrefix(m.PeerURLs[0], "https://") {
			t.Errorf("%s is at %s", m.Name, m.PeerURLs)
		}
	}
}

// files lists what is in a host's directories.
func (h *smallHost) files(t *testing.T) (all []string) {
	t.Helper()
	must(t, filepath.WalkDir(h.dir, func(path string, _ fs.DirEntry, err error) error {
		all = append(all, strings.TrimPrefix(path, h.dir))
		return err
	}))
	return all
}

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	must(t, err)
	return string(text)
}

// ask asks the member for a page that only its local socket has.
func (h *smallHost) ask(t *testing.T, method, path, body string) (status int, answer string) {
	t.Helper()
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", h.socket())
	}}}
	r, err := http.NewRequestWithContext(t.Context(), method, "http://localhost/kvd/cluster/invitations"+path, strings.NewReader(body))
	must(t, err)
	resp, err := client.Do(r)
	must(t, err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	must(t, err)
	return resp.StatusCode, string(text)
}

func TestInvitationsAreMadeListedAndRevoked(t *testing.T) {
	one, _ := found(t)
	if status, said := one.ask(t, "POST", "", `{"ttl":"1000h","uses":0}`); status != 400 || !strings.Contains(said, "1000h") || !strings.Contains(said, "for 0 hosts") {
		t.Errorf("%d %s", status, said)
	}
	status, said := one.ask(t, "POST", "", `{"ttl":"1h","uses":1}`)
	var made struct{ ID, Token string }
	must(t, json.Unmarshal([]byte(said), &made))
	if _, listed := one.ask(t, "GET", "", ""); status != 200 || !strings.Contains(listed, made.ID) || strings.Contains(listed, "kvd1-") {
		t.Errorf("%d %s: the list is %s", status, said, listed)
	}
	if status, said := one.ask(t, "DELETE", "/"+made.ID, ""); status != 200 {
		t.Errorf("%d %s", status, said)
	}
	isLeftAlone(t, one, newSmallHost(t, "two"), "the token is not known here: it was revoked", "join", made.Token)
}

// cut runs a command and kills it as soon as a condition holds, unless it ends before.
func (h *smallHost) cut(t *testing.T, when func() bool, up ...string) {
	t.Helper()
	p := launch(t, h.setting(t, up...))
	for limit := time.Now().Add(patience); !when(); {
		select {
		case <-p.ended:
			return
		case <-time.After(100 * time.Microsecond):
		}
		if time.Now().After(limit) {
			t.Fatalf("%q never comes that far:\n%s", up, p.said())
		}
	}
	p.cmd.Process.Kill() // it may just have ended
	p.status(t)
}

// has returns whether a file is in the data directory.
func (h *smallHost) has(name string) func() bool {
	return func() bool {
		_, err := os.Stat(filepath.Join(h.data(), name))
		return err == nil
	}
}

// isConfigured returns whether the configuration has the cluster's settings.
func (h *smallHost) isConfigured() bool {
	text, err := os.ReadFile(h.file)
	return err == nil && strings.Contains(string(text), "peer-cert-file")
}

func TestSettingUpIsCutAtEveryStepAndGoesOn(t *testing.T) {
	one := newSmallHost(t, "one")
	for _, step := range []func() bool{one.has("authority"), one.has("tls/member.key"), one.has("tls/client.crt"), one.has("tls/peer.crt"), one.isConfigured} {
		one.cut(t, step, "create")
	}
	one.sets(t, "Start the member now", "create")
	must(t, os.WriteFile(one.file, []byte(read(t, one.file)+"max-learners = 2\n"), 0o600))
	one.start(t).hear(t, "ready to serve client requests")
	token := tokenWord.FindString(one.sets(t, "kvd cluster join kvd1-", "create"))
	if text := read(t, one.file); strings.Count(text, "initial-cluster-token") != 1 || strings.Count(text, "initial-cluster-state") != 1 {
		t.Errorf("the configuration is %s", text)
	}

	hosts := map[string]*smallHost{}
	for _, name := range []string{"two", "three"} {
		hosts[name] = newSmallHost(t, name)
		must(t, os.WriteFile(hosts[name].file, []byte(read(t, hosts[name].file)+"max-learners = 2\n"), 0o600))
	}
	two, three := hosts["two"], hosts["three"]
	for _, step := range []func() bool{
		two.has("tls/member.key"), two.has("tls/client.crt"), two.has("tls/peer.crt"), two.has("kvd-rejoin.json"), two.isConfigured,
	} {
		two.cut(t, step, "join", token)
	}
	// Another host comes in before this one starts.
	three.sets(t, "Start the member now", "join", token)
	three.start(t)
	three.awaitSocket(t)
	three.sets(t, "votes", "join", token)

	two.sets(t, "Start the member now", "join", token)
	member := two.start(t)
	two.awaitSocket(t)
	two.cut(t, func() bool { return true }, "join", token)
	member.signal(t, syscall.SIGKILL)
	member.status(t)
	must(t, os.Remove(two.socket()))
	two.start(t)
	two.awaitSocket(t)
	two.sets(t, "votes", "join", token)
	list, err := one.client(t).MemberList(t.Context())
	must(t, err)
	if len(list.Members) != 3 {
		t.Errorf("the cluster is %v", list.Members)
	}
}

func TestAnAddressIsChosenByItsNumber(t *testing.T) {
	found := []string{"10.0.0.1", "192.168.0.1"}
	for answer, want := range map[string]string{"2\n": "192.168.0.1", " 10.0.0.1": "10.0.0.1", "3\n": "", "0\n": "", "": "", "yes\n": ""} {
		var out strings.Builder
		got, err := chooseAddress(console{in: strings.NewReader(answer), out: &out}, found)
		if got != want || (err == nil) != (want != "") || !strings.Contains(out.String(), "  2  192.168.0.1\n") {
			t.Errorf("%q: %q, %v\n%s", answer, got, err, out.String())
		}
	}
}
