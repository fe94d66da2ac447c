package main

import (
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestRejoinFlagsAreSeparatedFromDaemonFlags(t *testing.T) {
	o, rest, err := parseRejoinOptions(strings.Fields("--endpoints http://a:1,http://b:1 --name=n3 --yes --data-dir d --user=root:x --delete"))
	if err != nil || !slices.Equal(o.Endpoints, []string{"http://a:1", "http://b:1"}) || !o.Yes || !o.Delete || o.User != "root:x" ||
		!slices.Equal(rest, []string{"--name=n3", "--data-dir", "d"}) {
		t.Errorf("%+v, %v, %v", o, rest, err)
	}
	for _, bad := range []string{"--yes=true", "--endpoints"} {
		if _, _, err := parseRejoinOptions([]string{bad}); err == nil {
			t.Errorf("%s is accepted", bad)
		}
	}
	for _, args := range [][]string{{"member"}, {"member", "rejoice"}, {"member", "rejoin", "--yes=1"}, {"member", "rejoin", "--no-such-flag"}} {
		if status, _ := runToExit(t, nil, args...); status != 78 {
			t.Errorf("%v: status %d", args, status)
		}
	}
	wantExit(t, command(t, nil, "member", "rejoin", "--help"), 0, "--dry-run")
}

func TestPasswordVariableIsNotAnUnknownOption(t *testing.T) {
	status, output := runToExit(t, []string{"KVD_PASSWORD=secret"}, "member", "rejoin", "--user=root", "--name=n3", "--data-dir="+t.TempDir())
	if status != 1 || !strings.Contains(output, "specify their client URLs with --endpoints") {
		t.Errorf("status %d: %s", status, output)
	}
}

func TestRunningMemberIsNotReplaced(t *testing.T) {
	dir := t.TempDir()
	p := launch(t, command(t, nil, flags(dir)...))
	p.awaitLine(t, "ready to serve client requests")
	status, output := runToExit(t, nil, append([]string{"member", "rejoin", "--yes", "--endpoints=http://127.0.0.1:9"}, flags(dir)...)...)
	if status != 1 || !strings.Contains(output, "stop it first") {
		t.Errorf("status %d: %s", status, output)
	}
}

// staticHost is a host with a static configuration.
type staticHost struct {
	*testHost
	member *process
}

// newStaticHost starts a host that bootstraps a cluster of its own, and that knows the other hosts
// only after that.
func newStaticHost(t *testing.T, name string) *staticHost {
	t.Helper()
	h := &staticHost{testHost: newTestHost(t, name)}
	h.addConfig(t, fmt.Sprintf("name = %q\nlisten-client-urls = %q\nadvertise-client-urls = %[2]q\nlisten-peer-urls = %q\ninitial-advertise-peer-urls = %[3]q\n",
		name, h.clientURL(), h.peerURL()))
	h.member = h.start(t)
	h.member.awaitLine(t, "ready to serve client requests")
	return h
}

func (h *staticHost) clientURL() string { return "http://127.0.0.1:" + h.userPort }
func (h *staticHost) peerURL() string   { return "http://127.0.0.1:" + h.peerPort }

func (h *staticHost) rejoin(t *testing.T, args ...string) *exec.Cmd {
	t.Helper()
	return command(t, nil, append([]string{"member", "rejoin", "--yes", "--config-file=" + h.file}, args...)...)
}

func TestRejoinMergesASplitBrainAndSparesRunningMembers(t *testing.T) {
	t.Parallel()
	one, two, three := newStaticHost(t, "one"), newStaticHost(t, "two"), newStaticHost(t, "three")
	testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	kept := "--endpoints=" + one.clientURL()
	three.member.stop(t)
	wantExit(t, three.rejoin(t, kept), 1, "which this host does not know")
	for _, h := range []*staticHost{two, three} {
		h.addConfig(t, fmt.Sprintf("initial-cluster = \"one=%s,two=%s,three=%s\"\n", one.peerURL(), two.peerURL(), three.peerURL()))
	}
	wantExit(t, three.rejoin(t, kept+","+two.clientURL()), 1, "belong to different clusters")
	two.member.stop(t)

	// A second voter that has not started would leave the cluster without quorum.
	wantExit(t, two.rejoin(t, kept, "--voter"), 0, "as a learner despite --voter", "member.bad-")
	testkit.Value(one.client(t).Put(boundedContext(t), "still", "serving"))(t)
	two.start(t)
	testkit.Eventually(t, "the promotion", func() bool { return !two.has("kvd-rejoin.json")() })
	two.wantGreeting(t)

	// A new host gets the configuration of a running one.
	wantExit(t, two.rejoin(t, kept, "--data-dir="+t.TempDir()), 1, "two at "+two.peerURL()+", is running")
	if list := testkit.Value(one.client(t).MemberList(boundedContext(t)))(t); len(list.Members) != 2 {
		t.Errorf("the cluster is %v", list.Members)
	}
}
