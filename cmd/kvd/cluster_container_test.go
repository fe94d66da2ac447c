package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/internal/backup"
	"kvd/internal/config"
	"kvd/internal/storage/vfs"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// newContainer returns a host whose member has only variables, and no systemctl.
func newContainer(t *testing.T, name string) *staticHost {
	t.Helper()
	if vfs.Exists(filepath.Dir(config.DefaultFile)) {
		t.Skip("kvd is installed on this machine")
	}
	h := &staticHost{testHost: newTestHost(t, name)}
	h.environ = []string{
		"PATH=" + t.TempDir(), "KVD_CONFIG_FILE=", "KVD_NAME=" + name, "KVD_DATA_DIR=" + h.data(), "KVD_LOCAL_SOCKET=" + h.socket(),
		"KVD_LISTEN_CLIENT_URLS=" + h.clientURL(), "KVD_ADVERTISE_CLIENT_URLS=" + h.clientURL(),
		"KVD_LISTEN_PEER_URLS=" + h.peerURL(), "KVD_INITIAL_ADVERTISE_PEER_URLS=" + h.peerURL(),
	}
	return h
}

func (h *staticHost) inContainer(t *testing.T, args string) *exec.Cmd {
	t.Helper()
	return command(t, h.environ, strings.Fields(args)...)
}

func startContainers(t *testing.T, hosts ...*staticHost) {
	t.Helper()
	for _, h := range hosts {
		h.member = launch(t, h.inContainer(t, ""))
	}
	for _, h := range hosts {
		h.member.awaitLine(t, "ready to serve client requests")
	}
}

func TestContainerRecoversFromQuorumLoss(t *testing.T) {
	t.Parallel()
	one, two := newContainer(t, "one"), newContainer(t, "two")
	for _, h := range []*staticHost{one, two} {
		h.environ = append(h.environ, "KVD_INITIAL_CLUSTER=one="+one.peerURL()+",two="+two.peerURL())
	}
	startContainers(t, one, two)
	testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	one.member.stop(t)
	advice := wantExit(t, one.inContainer(t, "cluster recover --yes"), 78, "nothing was changed")
	two.member.stop(t)
	advice += wantExit(t, two.inContainer(t, "cluster reset --yes"), 0, "Next: kvd member rejoin")
	rejoin := "member rejoin --endpoints=" + one.clientURL()
	advice += wantExit(t, one.inContainer(t, "cluster recover --yes"), 0, rejoin)
	if found := regexp.MustCompile(`systemctl|service|/dev/null|\.toml`).FindString(advice); found != "" {
		t.Errorf("the advice mentions %s:\n%s", found, advice)
	}
	startContainers(t, one)
	one.wantGreeting(t)
	wantExit(t, two.inContainer(t, rejoin+" --yes"), 0, "Start kvd now")
}

func TestContainerRestoresAndContinuesItsBackup(t *testing.T) {
	t.Parallel()
	h, dir := newContainer(t, "one"), t.TempDir()
	h.environ = append(h.environ, "KVD_BACKUP=file://"+dir)
	hasBackup := func() bool { return vfs.Exists(filepath.Join(dir, backup.IdentityName)) }
	startContainers(t, h)
	testkit.Value(h.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	testkit.Eventually(t, "a backup", hasBackup)
	restore := "cluster recover --yes --from " + h.snapshot(t)
	h.member.stop(t)
	testkit.Must(t, os.RemoveAll(h.data()))

	advice := wantExit(t, h.inContainer(t, restore), 0, "Restored cluster")
	advice += wantExit(t, h.inContainer(t, restore), 0, "already restored")
	if strings.Contains(advice, "KVD_BACKUP=") {
		t.Errorf("the advice changes the backup target:\n%s", advice)
	}
	startContainers(t, h)
	h.wantGreeting(t)
	written := testkit.Value(h.client(t).Put(boundedContext(t), "greeting", "again"))(t)
	testkit.Eventually(t, "the same target has the restored cluster's write", func() bool {
		newest, _ := backuptest.History(t, dir).Generations[0].Newest()
		return newest.Revision >= written.Header.Revision
	})
}

func TestContainerIsToldWhichSettingsItLacks(t *testing.T) {
	t.Parallel()
	h := newContainer(t, "one")
	wantExit(t, h.inContainer(t, "cluster create --address=127.0.0.1"), 78, "name a writable one with --config-file")
	h.environ = slices.DeleteFunc(h.environ, func(pair string) bool { return strings.Contains(pair, "_URLS=") })
	wantExit(t, h.inContainer(t, "cluster recover --yes --from file://"+t.TempDir()), 78, "name and URLs in KVD_ variables")
	h.environ = append(h.environ, "KVD_DATA_DIR=")
	for _, args := range []string{"cluster recover --yes", "cluster reset --yes"} {
		wantExit(t, h.inContainer(t, args), 78, "KVD_DATA_DIR is not set")
	}
}
