package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
)

// snapshot saves a snapshot of the member and returns the file's path.
func (h *testHost) snapshot(t *testing.T) (file string) {
	t.Helper()
	from := testkit.Value(h.client(t).Snapshot(boundedContext(t)))(t)
	defer from.Close()
	to := testkit.Value(os.Create(filepath.Join(h.dir, "snapshot.db")))(t)
	defer to.Close()
	testkit.Value(io.Copy(to, from))(t)
	return to.Name()
}

// restore restores a snapshot without any cluster flags and starts the member.
func (h *testHost) restore(t *testing.T, file string) *process {
	t.Helper()
	wantExit(t, command(t, nil, "snapshot", "restore", file, "--data-dir="+h.data()), 0)
	p := h.start(t)
	p.awaitLine(t, "ready to serve client requests")
	return p
}

// join adds the host to the cluster as a voting member.
func (h *testHost) join(t *testing.T, token string) *process {
	t.Helper()
	h.mustRunCluster(t, startManually, "join", token)
	p := h.start(t)
	h.awaitSocket(t)
	h.mustRunCluster(t, "votes", "join", token)
	return p
}

func (h *testHost) token(t *testing.T) string {
	t.Helper()
	return tokenWord.FindString(h.mustRunCluster(t, "kvd cluster join kvd1-", "create"))
}

// loseData stops the member and moves its data aside, as if the data were lost.
func (h *testHost) loseData(t *testing.T, member *process) {
	t.Helper()
	member.stop(t)
	testkit.Must(t, os.Rename(filepath.Join(h.data(), "member"), filepath.Join(h.data(), "member.bad-lost")))
}

func (h *testHost) wantGreeting(t *testing.T) {
	t.Helper()
	if got, err := h.client(t).Get(boundedContext(t), "greeting"); err != nil || got.Count != 1 {
		t.Errorf("%s: %v, %v", h.name, got, err)
	}
}

// The test restores one member, and then runs create and join as for a new cluster, both on the
// cluster's former hosts and on new hosts.
func TestLostClusterIsRebuiltWithRestoreCreateAndJoin(t *testing.T) {
	t.Parallel()
	one, two := newTestHost(t, "one"), newTestHost(t, "two")
	one.mustRunCluster(t, startManually, "create")
	first := one.start(t)
	first.awaitLine(t, "ready to serve client requests")
	second := two.join(t, one.token(t))
	testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	file := one.snapshot(t)
	two.loseData(t, second)
	one.loseData(t, first)

	one.restore(t, file)
	two.join(t, one.token(t))
	two.wantGreeting(t)

	other := newTestHost(t, "other")
	other.address = "127.0.0.2" // By default, a member listens only on localhost.
	settings := testkit.Read(t, other.file)
	local := fmt.Sprintf("listen-client-urls = \"http://127.0.0.1:%s\"\nadvertise-client-urls = \"http://127.0.0.1:%[1]s\"\nlisten-peer-urls = \"http://127.0.0.1:%s\"\n", other.userPort, other.peerPort)
	testkit.Must(t, os.WriteFile(other.file, []byte(settings+local), 0o600))
	alone := other.restore(t, file)
	testkit.Must(t, os.WriteFile(other.file, []byte(settings), 0o600))
	other.mustRunCluster(t, startManually, "create")
	alone.stop(t)
	other.start(t).awaitLine(t, "ready to serve client requests")
	other.token(t)
	other.wantGreeting(t)
}
