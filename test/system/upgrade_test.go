package system

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"kvd/internal/cluster/survey"
	"kvd/internal/systemd"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// mixedHosts boots three hosts on a bridge, one of each release.
func mixedHosts(t *testing.T) hostGroup {
	t.Helper()
	needHosts(t)
	net := oracle.NewNetwork(t)
	var hosts hostGroup
	for i, d := range debians {
		name := fmt.Sprint("kvd", i+1)
		hosts = append(hosts, d.newHostIn(t, name, net.Join(name, "host0", hostAddress(i)).Name))
	}
	return hosts
}

func hostAddress(i int) string { return fmt.Sprint("10.78.0.", i+1) }

// createCluster types the README's three commands.
func (g hostGroup) createCluster() {
	g[0].t.Helper()
	next := joinCommand.FindString(g[0].run("kvd cluster create </dev/null"))
	g[1].run(next)
	g[2].expect(next, "The cluster has 3 members, TLS")
	archive := g[0].run("kvctl client-certificate root --dir=/root/tls >/dev/null 2>&1 && tar -cz tls | base64")
	for _, h := range g[1:] {
		h.write("/root/archive", archive)
		h.run("base64 -d archive | tar -xz")
	}
}

const (
	allEndpoints = "https://10.78.0.1:2379,https://10.78.0.2:2379,https://10.78.0.3:2379"
	rootTLS      = " --cacert /root/tls/ca.crt --cert /root/tls/root.crt --key /root/tls/root.key"
	enableBoth   = "systemctl enable kvd.socket kvd-peer.socket"
)

// TestAClusterWithSocketsSurvivesAReboot has the sockets enabled before the cluster is created. At the
// reboot, the hosts get their addresses only after the sockets have been opened.
func TestAClusterWithSocketsSurvivesAReboot(t *testing.T) {
	t.Parallel()
	hosts := mixedHosts(t)
	for _, h := range hosts {
		h.run("dpkg -i " + fixtures(t).deb + " && " + enableBoth + " --now")
	}
	hosts.createCluster()
	hosts[0].expect("kvctl put greeting hello", "OK")
	hosts[1].run("systemctl disable kvd") // a connection has to start this one
	for _, h := range hosts {
		h.powerOff()
		oracle.IP(t, h.namespace, "address", "flush", "dev", "host0")
		h.powerOn()
	}
	for i, h := range hosts {
		h.waitForSystemd()
		h.expectSockets(hostAddress(i)+":2379", hostAddress(i)+":2380")
	}
	for i, h := range hosts {
		h.changeAddress(hostAddress(i))
	}
	for i, h := range hosts {
		h.waitFor("kvctl get greeting --endpoints=https://"+hostAddress(i)+":2379"+rootTLS, "hello")
		h.expect("systemctl is-system-running --wait", "running")
	}
	for i, h := range hosts { // systemd knows the new port after the reload, but has not bound it
		h.run(`echo 'listen-metrics-urls = "http://127.0.0.1:2381"' >>/etc/kvd/kvd.toml; systemctl daemon-reload; systemctl restart kvd`)
		h.expectSockets(hostAddress(i)+":2379", hostAddress(i)+":2380", "127.0.0.1:2381")
	}

	// A host boots with another address. Its configuration and its sockets keep the old one.
	const leased = "10.78.0.13"
	hosts[2].powerOff()
	hosts[2].changeAddress(leased)
	hosts[2].powerOn()
	hosts[2].waitForSystemd()
	hosts[0].waitFor("kvctl member list", "https://"+leased+":2380")
	hosts[0].waitFor("kvctl get greeting --endpoints=https://"+leased+":2379"+rootTLS, "hello")
	hosts[2].run("kvd config check --unit")
}

// TestUpgradesInTheSameSecondKeepQuorum rolls a cluster with mTLS and authentication from the previous release to this
// version and back, while a client writes. Each package is installed on all three hosts at once.
func TestUpgradesInTheSameSecondKeepQuorum(t *testing.T) {
	t.Parallel()
	hosts, p := mixedHosts(t), fixtures(t)
	one, two, three := hosts[0], hosts[1], hosts[2]
	for _, h := range hosts {
		h.run("dpkg -i " + p.previousDeb)
	}
	hosts.createCluster()
	stopWriter := one.writer(allEndpoints + rootTLS)
	hosts.checkSecuredCluster(p.previousDeb)

	since := one.run("date +%s.%N")
	hosts.step("an upgrade restarts the members one at a time", func() { hosts.roll(p.deb) })
	hosts.step("a rolling restart ends with the leader, and moves the ports to the sockets", func() {
		for _, h := range hosts {
			h.run(enableBoth)
		}
		one.moveLeader("kvd1")
		before := hosts.processes()
		two.expect("kvctl cluster restart", "[1/3]", "[3/3] kvd1: serving again", "All members have been restarted.")
		hosts.awaitRestarts(before)
		three.expectSockets("10.78.0.3:2379", "10.78.0.3:2380")
	})
	hosts.step("may-stop lets one member go", func() {
		two.expect("kvctl member may-stop --wait=2m", "kvd2 may be stopped")
		three.expectFailure(1, "kvctl member may-stop", "the restart lock, which kvd2 holds")
		three.expectFailure(128, "kvctl member may-stop --endpoints=10.78.0.2:2379", "local socket")
		two.run("kvctl member may-stop --release")
		three.run("kvctl member may-stop --wait=2m && systemctl restart kvd")
		hosts.awaitIdle()
	})
	hosts.checkOneDownAtATime(since, 2)

	hosts.step("while a host is off the others wait", func() {
		three.powerOff()
		before := hosts[:2].processes()
		hosts[:2].upgrade(p.deb)
		hosts[:2].expectWaiting(before, "kvd3")
		three.boot()
		hosts[:2].awaitRestarts(before)
		hosts[:2].checkOneDownAtATime(since, 3)
	})
	hosts.step("a release that does not start takes one member", func() { hosts.checkBrokenRelease() })
	hosts.step("a downgrade restarts the members one at a time, and refuses no connection", func() {
		for i, h := range hosts {
			h.write("/root/connect", fmt.Sprintf(`while :; do curl -s --max-time 60 -o /dev/null %s https://%s:2379/version; echo $? >>/root/results; sleep 0.05; done`, rootTLS, hostAddress(i)))
			h.run("systemd-run --unit=connect sh /root/connect")
		}
		hosts.roll(p.previousDeb)
		for _, h := range hosts {
			if statuses := h.run("systemctl stop connect; sort -u /root/results"); statuses != "0" {
				h.t.Errorf("%s: curl exited with %q", h.name, statuses)
			}
		}
	})
	t.Logf("%d writes acknowledged", stopWriter())
	hosts.expectEqualHashes()
}

// roll installs a package on all hosts at once, and checks how the members move to its version.
func (g hostGroup) roll(deb string) {
	g[0].t.Helper()
	since, before := g[0].run("date +%s.%N"), g.processes()
	g.upgrade(deb)
	g.awaitRestarts(before)
	g.checkOneDownAtATime(since, 1)
	g.checkSecuredCluster(deb)
}

// checkSecuredCluster checks that the members run the version of a package, require certificates on both ports, and
// have the same data, which includes every write that the first host's writer has had acknowledged.
func (g hostGroup) checkSecuredCluster(deb string) {
	g[0].t.Helper()
	for i, h := range g {
		h.waitForVersion(deb)
		h.expect("kvctl auth status", "Authentication Status: true")
		for _, port := range []string{"2379", "2380"} {
			h.expect("! curl -sSk https://"+hostAddress(i)+":"+port+"/version", "curl: (")
		}
	}
	g[0].acknowledgedBeyond(g[0].acknowledged())
	g[0].expectAcknowledgedWrites(allEndpoints + rootTLS)
	g.expectEqualHashes()
}

// waitForVersion waits until the member serves in a process that has the version of a package.
func (h *host) waitForVersion(deb string) {
	h.t.Helper()
	h.waitFor("journalctl -t kvd -o cat --grep 'starting kvd' _PID=$(systemctl show --value -p MainPID kvd) && systemctl is-active kvd",
		"version="+versionOf(deb)+" ", "active")
}

// expectEqualHashes compares the members' keys at the current revision.
func (g hostGroup) expectEqualHashes() {
	t := g[0].t
	t.Helper()
	revision := g[0].run(`kvctl get idle -w fields | sed -n 's/^"Revision" : //p'`)
	var hashes []string
	for _, h := range g {
		// The linearizable read waits until the member has applied that revision.
		hashes = append(hashes, h.expect("kvctl get idle >/dev/null && kvctl endpoint hashkv -w fields --rev="+revision+` | grep '^"Hash'`,
			`"Hash" : `, `"HashRevision" : `+revision))
	}
	if len(slices.Compact(slices.Clone(hashes))) != 1 {
		t.Fatalf("the members have the hashes %q", hashes)
	}
}

// brokenRelease makes /root/broken.deb, whose kvd passes its check and then fails to start.
const brokenRelease = `dpkg-deb -R %s broken && mv broken/usr/bin/kvd broken/usr/libexec/kvd-real && cat >broken/usr/bin/kvd <<'END' &&
#!/bin/sh
case "$0 $1" in
*generator*) exec /usr/libexec/kvd-real systemd generate "$1" ;;
*config | *systemd) exec /usr/libexec/kvd-real "$@" ;;
esac
exit 1
END
chmod +x broken/usr/bin/kvd && dpkg-deb -Znone -b broken broken.deb`

func (g hostGroup) checkBrokenRelease() {
	p := fixtures(g[0].t)
	for _, h := range g {
		h.run(fmt.Sprintf(brokenRelease, p.deb))
	}
	g.awaitIdle()
	before := g.processes()
	g.upgrade("/root/broken.deb")
	var failed int
	testkit.Within(g[0].t, waitTimeout, "one member restarts", func() bool {
		failed = slices.IndexFunc(g, func(h *host) bool { return !slices.Contains(before, h.property("kvd", "InvocationID")) })
		return failed >= 0
	})
	others := slices.Delete(slices.Clone(g), failed, failed+1)
	before = slices.Delete(before, failed, failed+1)
	others[0].waitFor("systemctl status kvd", "the restart lock, which "+g[failed].name+" holds")
	others[0].run(fmt.Sprintf("kvctl lease revoke %x", int64(survey.RestartLockLease))) // as if it had expired
	others.expectWaiting(before, g[failed].name)

	others.upgrade(p.deb)
	g[failed].run("dpkg -i " + p.deb + " && systemctl start kvd")
	others.awaitRestarts(before)
}

// processes identifies the current process of each member.
func (g hostGroup) processes() (ids []string) {
	for _, h := range g {
		ids = append(ids, h.property("kvd", "InvocationID"))
	}
	return ids
}

// upgrade installs a package on all hosts. Their scripts reach the restart at the same time.
func (g hostGroup) upgrade(deb string) {
	g[0].t.Helper()
	for _, h := range g {
		h.run("rm -f go status; mkfifo go; dpkg --unpack " + deb + " && systemd-run sh -c 'read line </root/go; dpkg --configure kvd; echo status $? >/root/status'")
	}
	for _, h := range g {
		h.run("echo >go")
	}
	for _, h := range g {
		h.waitFor("cat status", "status 0")
	}
}

// awaitRestarts waits until every member serves in another process than before.
func (g hostGroup) awaitRestarts(before []string) {
	g[0].t.Helper()
	for i, h := range g {
		h.waitFor("test $(systemctl show --value -p InvocationID kvd) != "+before[i]+" && systemctl status kvd", "Active: active (running)")
	}
	g.awaitIdle()
}

// awaitIdle waits until the restart lock is free and the writer on the first host makes progress.
func (g hostGroup) awaitIdle() {
	g[0].t.Helper()
	g[0].waitFor("kvctl lease list", "found 0 leases")
	g[0].waitFor("kvctl put idle yes", "OK")
}

// expectWaiting checks that the members wait for one that is down, say so, and serve meanwhile.
func (g hostGroup) expectWaiting(before []string, down string) {
	g[0].t.Helper()
	waiting := "waiting for quorum without this member: " + down + " does not respond"
	for _, h := range g {
		h.waitFor("systemctl status kvd", "restart pending: "+waiting)
		g[0].waitFor("kvctl doctor --command-timeout=2s | tr -s '[:space:]' ' '", h.name+" has a restart pending, and is "+waiting)
		h.expectFailure(1, "kvctl member may-stop", down)
		h.expect("kvctl put while waiting", "OK")
	}
	if now := g.processes(); !slices.Equal(now, before) {
		g[0].t.Fatalf("processes %q became %q", before, now)
	}
}

// checkOneDownAtATime reads from the journals when each member began to stop and when it served
// again. The hosts share a clock. There must have been at least that many restarts per member.
func (g hostGroup) checkOneDownAtATime(since string, restarts int) {
	t := g[0].t
	t.Helper()
	type event struct {
		at    float64
		host  string
		stops bool
	}
	var events []event
	for _, h := range g {
		out := h.run("journalctl --sync; journalctl -q -o short-unix --since=@" + since[:len(since)-3] + " MESSAGE_ID=" + systemd.MessageStopping + " MESSAGE_ID=" + systemd.MessageReady)
		for line := range strings.Lines(out) {
			at, _, _ := strings.Cut(line, " ")
			events = append(events, event{testkit.Value(strconv.ParseFloat(at, 64))(t), h.name, !strings.Contains(line, "ready to serve")})
		}
	}
	slices.SortFunc(events, func(a, b event) int { return cmp.Compare(a.at, b.at) })
	down, stops := "", 0
	for _, e := range events {
		switch {
		case e.stops && down != "":
			t.Fatalf("%s stopped while %s was down: %v", e.host, down, events)
		case e.stops:
			down, stops = e.host, stops+1
		case e.host == down:
			down = ""
		}
	}
	if stops < restarts*len(g) {
		t.Fatalf("the journals have only %d stops: %v", stops, events)
	}
}
