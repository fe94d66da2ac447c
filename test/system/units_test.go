package system

import "testing"

// TestUnitsRunWithFewPrivileges covers the hooks, the restart socket and the generator, on the oldest systemd.
func TestUnitsRunWithFewPrivileges(t *testing.T) {
	t.Parallel()
	h := debian11.newHost(t, "units")
	h.install()
	h.run(configure + "; cp -p /etc/kvd/kvd.toml base.toml; systemctl start kvd; kvctl put greeting hello")
	h.step("a host without socket units runs no hook", h.checkNoHooks)
	h.step("only the services can connect to the restart socket", h.checkRestartSocketIsPrivate)
	h.step("the units that each installation restarts have no start limit", h.checkRepeatedRestarts)
	h.step("a reload fails if the member's own file is invalid", h.checkFailedReload)
	h.step("the generator logs its errors", h.checkGeneratorLog)
	h.step("restarts work after a downgrade and an upgrade", h.checkDowngradeAndUpgrade)
	h.step("the printed remedy opens the restart socket", h.checkRestartRemedy)
	h.step("an upgrade coordinates the restart of another user's member", h.checkUpgradeAsOtherUser)
	h.step("the hooks depend on neither root nor the service's environment", h.checkHooksIgnoreEnvironment)
	h.step("the sockets stay closed without the data mount", h.checkSocketsNeedMount)
}

func (h *host) checkNoHooks() {
	h.run("systemctl restart kvd; journalctl --sync")
	h.expectNot("systemctl show -p ExecStopPost -p Wants kvd; journalctl", "after-stop", "kvd-sockets", "socket address update", "restart request")
}

func (h *host) checkRestartSocketIsPrivate() {
	const curlCannotConnect = 7
	h.expectFailure(curlCannotConnect, "runuser -u nobody -- curl -s --unix-socket /run/kvd-restart.sock http://localhost/")
	h.expect("systemctl show -p NAccepted kvd-restart.socket", "NAccepted=0")
}

// checkRepeatedRestarts exceeds systemd's default of five starts in ten seconds, as installations on a fast host can.
func (h *host) checkRepeatedRestarts() {
	const units = " kvd-restart.socket kvd-renew@app.timer"
	h.run("for _ in $(seq 12); do systemctl restart" + units + " || exit; done; systemctl stop kvd-renew@app.timer")
	h.run("kvctl member may-stop && kvctl member may-stop --release")
}

func (h *host) checkFailedReload() {
	h.write(serviceDropIn, "[Service]\nExecStart=\nExecStart=/usr/bin/kvd --config-file=/etc/kvd/own.conf.toml\n")
	h.run("cp -p base.toml /etc/kvd/own.conf.toml; systemctl daemon-reload; systemctl restart kvd")
	h.keepsProcess(func() {
		h.run("echo 'no-such-option = 1' >>/etc/kvd/own.conf.toml")
		h.expectFailure(1, "systemctl reload kvd")
		h.waitFor("systemctl status kvd", "Active: active (running)", "no-such-option")
		h.run("cat base.toml >/etc/kvd/own.conf.toml; systemctl reload kvd")
	})
	h.run("rm /etc/kvd/own.conf.toml " + serviceDropIn + "; systemctl daemon-reload; systemctl restart kvd")
}

func (h *host) checkGeneratorLog() {
	// A container has no kernel log, so a file takes its place.
	h.run("test ! -e /dev/kmsg && touch /dev/kmsg && echo 'name = ' >/etc/kvd/bad.toml && systemctl daemon-reload")
	h.expect("cat /dev/kmsg; rm /dev/kmsg /etc/kvd/bad.toml", "<27>kvd-generator[", "/etc/kvd/bad.toml")
}

func (h *host) checkDowngradeAndUpgrade() {
	p := fixtures(h.t)
	h.run("dpkg -i " + p.previousDeb + " && dpkg -i " + p.deb)
	h.upgradeRestarts("kvctl cluster restart --timeout=1m")
}

func (h *host) checkRestartRemedy() {
	const remedy = "systemctl unmask kvd-restart.socket && systemctl restart kvd-restart.socket"
	h.run("systemctl mask kvd-restart.socket")
	h.expectFailure(1, "kvctl member may-stop", remedy)
	h.run(remedy + " && kvctl member may-stop && kvctl member may-stop --release")
}

// checkUpgradeAsOtherUser gives the script a restart command that fails, so only the member can restart itself.
func (h *host) checkUpgradeAsOtherUser() {
	h.write(serviceDropIn, "[Service]\nUser=etcd\nGroup=etcd\nRuntimeDirectory=aws\n")
	h.run("useradd -r etcd; chmod -R o+rX /etc/kvd; systemctl daemon-reload; systemctl restart kvd")
	h.upgradeRestarts("/usr/libexec/kvd-restart false")
}

// checkHooksIgnoreEnvironment hides systemctl from the service, which then cannot query systemd.
func (h *host) checkHooksIgnoreEnvironment() {
	const hidden = "[Service]\nUser=etcd\nGroup=etcd\nEnvironment=PATH=/nowhere\n"
	h.write(serviceDropIn, hidden)
	h.run(enableBoth + "; systemctl restart kvd")
	h.expectSockets("127.0.0.1:2379", "127.0.0.1:2380")
	h.expectNot("systemctl show -p ExecStopPostEx kvd", "privileged")
	h.run("systemctl stop kvd")
	h.expectSockets()

	h.setConfig(onAllAddresses)
	h.write(serviceDropIn, hidden+"IPAddressDeny=192.0.2.0/24\n")
	h.expectFailure(78, "systemctl daemon-reload; kvd config check --unit", "IPAddressDeny=192.0.2.0/24")
	h.expectFailure(1, "systemctl start kvd")
	h.waitFor("journalctl -u kvd -n 20", "IPAddressDeny=192.0.2.0/24")
	h.expectSockets()

	h.expectFailure(1, "systemctl mask --now kvd-restart.socket; systemctl start kvd") // Only the unit files are left.
	h.expect("systemctl show -p ExecMainStatus kvd", "=78")
	h.setConfig()
	h.run("systemctl stop kvd.socket kvd-peer.socket; systemctl start kvd && kvctl get greeting")
	h.run("systemctl stop kvd.socket kvd-peer.socket kvd; systemctl unmask kvd-restart.socket")
}

// onAllAddresses lets other hosts reach both ports.
const onAllAddresses = `listen-client-urls = "http://0.0.0.0:2379"
advertise-client-urls = "http://127.0.0.1:2379"
listen-peer-urls = "http://0.0.0.0:2380"`

func (h *host) checkSocketsNeedMount() {
	h.write("/etc/systemd/system/data.mount", "[Mount]\nWhat=/missing\nWhere=/data\nType=ext4\n")
	h.write(serviceDropIn, "[Unit]\nRequiresMountsFor=/data\n")
	h.expectFailure(1, "systemctl daemon-reload; systemctl start kvd.socket kvd-peer.socket")
	h.expectSockets()

	h.write("/etc/systemd/system/data.mount", "[Mount]\nWhat=tmpfs\nWhere=/data\nType=tmpfs\n")
	h.run("systemctl daemon-reload; systemctl start kvd")
	h.expectSockets("127.0.0.1:2379", "127.0.0.1:2380")
}

// checkSocketRestrictions runs on a host with enabled sockets.
func (h *host) checkSocketRestrictions() {
	h.setConfig(onAllAddresses)
	h.write("/etc/systemd/system/closed.slice", "[Slice]\nIPAddressDeny=any\n")
	h.write(serviceDropIn, "[Service]\nSlice=closed-kvd.slice\nIPAddressAllow=localhost\n")
	report := []string{"the socket would bypass", "systemctl edit kvd.socket", "systemctl edit kvd-peer.socket", "127.0.0.0/8"}
	h.expectFailure(78, "systemctl stop kvd; systemctl daemon-reload; kvd config check --unit >report; status=$?; cat report; exit $status", report...)
	h.expectFailure(1, "systemctl start kvd")
	h.waitFor("journalctl -u kvd -n 30", append(report, "status=78/CONFIG")...)
	h.expectSockets()

	h.run(`cd /etc/systemd/system; for unit in kvd.socket kvd-peer.socket; do
		mkdir -p $unit.d; sed -n "s/.*edit $unit.*these lines: //p" /root/report | tr , '\n' >$unit.d/lists.conf
	done; systemctl daemon-reload; systemctl start kvd`)
	h.run("kvctl --endpoints=127.0.0.1:2379 endpoint health")
	h.setConfig()
	h.run("systemctl stop kvd; rm " + serviceDropIn + " /etc/systemd/system/*.socket.d/lists.conf; systemctl daemon-reload; systemctl start kvd")
}

// TestSocketsServeTheClientsOfARestrictedService connects from the host's own addresses, to which systemd's
// address filter also applies.
func TestSocketsServeTheClientsOfARestrictedService(t *testing.T) {
	t.Parallel()
	h := debian12.newHost(t, "restricted", "--capability=CAP_BPF,CAP_NET_ADMIN", "--system-call-filter=bpf")
	h.install()
	h.run(configure + "; cp -p /etc/kvd/kvd.toml base.toml; systemctl enable kvd.socket; " + addAddresses + " && ip address add 10.9.0.2/24 dev d0")
	const (
		socketDropIn = "/etc/systemd/system/kvd.socket.d/list.conf"
		restart      = "systemctl daemon-reload && kvd config check --unit && systemctl restart kvd"
		onlyLocal    = "IPAddressDeny=any\nIPAddressAllow=localhost"
	)
	for _, c := range []struct{ name, config, service, socket, client string }{
		{"a loopback socket", "", "IPAddressDeny=192.0.2.0/24", "", "127.0.0.1"},
		{"a private network", onAllAddresses, "PrivateNetwork=yes", "", "10.9.0.1"},
		{"no multicast", onAllAddresses, "IPAddressDeny=multicast", "", "10.9.0.1"},
		{"a list of its own", onAllAddresses, onlyLocal, onlyLocal + " 10.9.0.0/24", "10.9.0.1"},
	} {
		h.step(c.name, func() {
			h.setConfig(c.config)
			h.write(serviceDropIn, "[Service]\n"+c.service)
			h.write(socketDropIn, "[Socket]\n"+c.socket)
			h.expect("systemctl stop kvd; "+restart+" && curl -sS http://"+c.client+":2379/version", "etcdserver")
		})
	}
	h.waitFor("journalctl -u kvd -p warning", "kvd.socket: its clients are not subject to IPAddressDeny=")
	h.step("the printed remedy admits only the allowed clients", func() {
		const curlTimeout = 28
		h.write(serviceDropIn, "[Service]\n"+onlyLocal+" 10.9.0.1")
		h.expectFailure(78, "rm "+socketDropIn+"; "+restart, "would bypass")
		h.run(`kvd config check | sed -n 's/.*these lines: //p' | tr , '\n' >` + socketDropIn + "; " + restart)
		h.expect("curl -sS --interface 10.9.0.1 http://10.9.0.1:2379/version", "etcdserver")
		h.expectFailure(curlTimeout, "curl -sS --connect-timeout 1 --interface 10.9.0.2 http://10.9.0.1:2379/version")
	})
}

func TestTheServiceDoesNotDependOnTheRestartGroup(t *testing.T) {
	t.Parallel()
	h := newHost(t, "pinned")
	h.write("/etc/sysusers.d/kvd.conf", "u kvd 850 - /var/lib/kvd\n")
	h.step("both packages create it, although the site's file lacks it", func() {
		const rpm = "rpm --nodeps --force-debian "
		h.run(rpm + "-i " + fixtures(t).rpm + " && groupdel kvd-restart && " + rpm + "-e kvd")
		h.run("dpkg -i " + fixtures(t).deb + " && systemctl enable --now kvd && kvctl put greeting hello")
		h.expect("stat -c %u:%G /run/kvd-restart.sock", "850:kvd-restart")
	})
	h.step("the member serves and restarts without it", func() {
		h.upgradeRestarts("groupdel kvd-restart && systemctl restart kvd-restart.socket && kvctl cluster restart --timeout=2m")
	})
	h.step("another user serves without it, and the printed remedy works", func() {
		const remedy = "groupadd -rf kvd-restart && systemctl daemon-reload && systemctl restart kvd-restart.socket"
		h.write(serviceDropIn, otherUser+"SupplementaryGroups=\n")
		h.upgradeRestarts("chgrp -R daemon /etc/kvd && systemctl daemon-reload && systemctl restart kvd")
		h.expectFailure(1, "kvctl member may-stop", remedy)
		h.run(remedy + " && systemctl restart kvd && kvctl member may-stop")
	})
}
