package system

import (
	"fmt"
	"slices"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestMembersReplaceThemselvesInTheSandbox(t *testing.T) {
	t.Parallel()
	fixtures(t)
	net, hosts := oracle.NewNetwork(t), make(hostGroup, 3)
	for i := range hosts {
		name := fmt.Sprintf("kvd%d", i+1)
		hosts[i] = newHostIn(t, name, net.Join(name, "host0", fmt.Sprintf("10.78.0.%d", i+1)).Name, "--bind="+t.TempDir()+":/mnt/disk")
	}
	one, two, three := hosts[0], hosts[1], hosts[2]
	next := joinCommand.FindString(one.installAndRun("kvd cluster create --auto-rejoin"))
	two.installAndRun(next)
	three.installAndRun(next)
	one.expect("kvctl put greeting hello", "OK")
	for _, h := range hosts {
		h.waitFor("cat /var/lib/kvd-rejoin/member.json", `"kvd1"`, `"kvd2"`, `"kvd3"`, `"secret"`)
		h.expect("stat -c '%a %U' /var/lib/kvd-rejoin/member.json", "600 kvd")
	}
	one.waitFor("kvctl endpoint hashkv --cluster", "https://10.78.0.1:2379, ", "https://10.78.0.2:2379, ", "https://10.78.0.3:2379, ")
	replaces := func(h *host, fault, report string) {
		old := two.run("kvctl member list | grep " + h.name + " | cut -d, -f1")
		h.run("systemctl stop kvd; " + fault + "; systemctl start --no-block kvd")
		h.waitFor("journalctl -u kvd", report)
		h.waitFor("kvctl get greeting", "hello")
		two.waitFor("kvctl member list | grep -v "+old+" | grep -c ', started, .*, false$'", "3")
	}
	hosts.step("a host that has lost its data and its certificates rejoins", func() {
		testkit.Eventually(t, "a second signer", func() bool {
			return slices.ContainsFunc(hosts[1:], func(h *host) bool {
				_, status := h.try("test -e /var/lib/kvd/authority/keys")
				return status == 0
			})
		})
		replaces(one, "rm -rf /var/lib/kvd", "this member had no data, and has rejoined the cluster")
	})
	hosts.step("damaged data is set aside", func() {
		replaces(three, "truncate -s 5000 /var/lib/kvd/member/snap/db", "the old data is in /var/lib/kvd/member.bad-")
	})
	hosts.step("a member waits for a disk that is missing after a reboot", func() {
		const mount = "mount --bind /mnt/disk /var/lib/kvd"
		id := two.run("kvctl member list | grep kvd2 | cut -d, -f1")
		two.run("systemctl stop kvd && cp -a /var/lib/kvd/. /mnt/disk && rm -r /var/lib/kvd/* && " + mount + " && systemctl start kvd")
		two.waitFor("cat /var/lib/kvd-rejoin/service.json", `"mount": "/var/lib/kvd"`)
		two.powerOff()
		two.powerOn()
		two.waitForSystemd()
		two.waitFor("journalctl -b -u kvd", "/var/lib/kvd, which is not mounted")
		two.run("test ! -e /var/lib/kvd/member && " + mount)
		two.waitFor("kvctl get greeting", "hello")
		two.expect("kvctl member list | grep kvd2", id)
	})
	hosts.step("a host that was restored from an image joins at a new address", func() {
		const state = "/var/lib/kvd /var/lib/kvd-rejoin"
		old := one.run("kvctl member list | grep kvd2 | cut -d, -f1")
		two.run("systemctl stop kvd && tar -cf image.tar " + state + " && systemctl start kvd")
		one.moveLeader("kvd1")
		two.waitFor("kvctl put after image", "OK")
		two.run("systemctl stop kvd && rm -r /var/lib/kvd/* && tar -C / -xf image.tar")
		two.changeAddress("10.78.0.12")
		two.run("systemctl start --no-block kvd")
		two.waitFor("journalctl -u kvd -n 20", "this host was not found at the member's peer URL")
		two.expect(joinCommand.FindString(one.run("kvctl cluster invite"))+" --yes", "a member of the cluster, and votes")
		two.expect("kvctl get after", "image")
		one.waitFor("kvctl member list | grep -v "+old, "kvd2, https://10.78.0.12:2380")
	})
	hosts.step("a running copy of a host is reset without harm to the original", func() {
		copied := newHostIn(two.t, "copy", net.Join("copy", "host0", "10.78.0.4").Name)
		copied.installAndRun("systemctl stop kvd")
		three.run("systemctl stop kvd")
		files := testkit.Value(three.command(two.t.Context(), "tar -C / -c etc/kvd var/lib/kvd").Output())(two.t)
		three.run("systemctl start kvd")
		copied.write("/root/files.tar", string(files))
		copied.run("tar -C / -xf /root/files.tar && systemctl start --no-block kvd")
		copied.waitFor("kvctl status", "this host is a copy and takes no part in the cluster")
		if out := copied.expect("kvd cluster reset --yes", "appears to be its copy", "no longer in a cluster"); mentions(out, "member remove") {
			two.t.Errorf("the command advises removing the original:\n%s", out)
		}
		three.expect("kvctl put original serves", "OK")
	})
	hosts.step("a removed host whose service waits joins in another role", func() {
		two.waitFor("kvctl member remove $(kvctl member list | grep kvd3 | cut -d, -f1)", "removed from cluster")
		three.run("systemctl stop kvd; rm -r /var/lib/kvd/member; systemctl start --no-block kvd")
		three.waitFor("journalctl -u kvd", "so it stays out")
		three.expect(joinCommand.FindString(two.waitFor("kvctl cluster invite", "kvd cluster join"))+" --spare --yes", "This host is a spare")
	})
	hosts.step("a host that has followed its new address replaces the lost CA", func() {
		one.run("systemctl stop kvd")
		one.changeAddress("10.78.0.11")
		one.run("systemctl start --no-block kvd")
		one.waitFor("kvctl member list", "https://10.78.0.11:2380")
		for _, h := range hosts {
			h.run("systemctl stop kvd; rm -rf /var/lib/kvd/authority")
		}
		for _, h := range hosts {
			h.run("systemctl start --no-block kvd")
		}
		for _, h := range hosts {
			h.waitFor("systemctl start kvd && kvctl get greeting --consistency=s", "hello")
		}
		next := joinCommand.FindString(one.expect("kvd cluster create --new-authority --yes", "has changed from 10.78.0.1 to 10.78.0.11"))
		two.expect(next+" --yes", "has taken the cluster's certificates")
		three.expect(next+" --yes", "has taken the cluster's certificates")
		two.waitFor("kvctl put after rotation", "OK")
	})
}
