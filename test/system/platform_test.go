package system

import "testing"

// TestTheServiceOnEachDebian covers images, hardened and minimal hosts, and the check before a restart.
func TestTheServiceOnEachDebian(t *testing.T) {
	t.Parallel()
	onEachDebian(t, "platform", debian13, func(h *host) {
		h.install()
		h.step("the first boot of an image starts and enables nothing", h.checkFirstBoot)
		h.run(configure + "; cp -p /etc/kvd/kvd.toml base.toml; systemctl start kvd; kvctl put greeting hello")
		h.step("it needs neither user namespaces nor procps", h.checkMinimalHost)
		h.step("the check before a restart has the unit's settings", h.checkUnitSettings)
		h.step("the check before a restart looks at the data", h.checkDataLimits)
		h.step("a restart from another host is checked in the same way", h.checkRemoteRestart)
		h.step("a coordinated restart works for another user, and restarts dependent units", h.checkOtherUser)
		h.step("a copy of an older unit works", h.checkCopiedUnit)
		h.step("a check that cannot run prevents the restart", h.checkUnrunnableCheck)
		if h.os.name == debian13.name {
			h.step("needrestart leaves the service alone", h.checkNeedrestart)
		}
		h.step("the rpm keeps the configuration across a removal", h.checkRPMReinstall)
	})
}

func (h *host) checkFirstBoot() {
	// The other unit shows that systemd has applied the presets.
	h.write("/etc/systemd/system/witness.service", "[Service]\nType=oneshot\nExecStart=true\n[Install]\nWantedBy=multi-user.target\n")
	h.run("systemctl mask systemd-firstboot systemd-networkd systemd-networkd.socket systemd-networkd-wait-online systemd-resolved; umount /etc/machine-id; rm /etc/machine-id")
	h.powerOff()
	h.boot()
	h.expect("systemctl is-enabled witness", "enabled")
	h.expectNot("find /etc/systemd/system; systemctl list-units --state=active,activating; ls /var/lib/kvd", "kvd.", "kvd-", "member")
}

func (h *host) checkMinimalHost() {
	h.run("test $(readlink /proc/1/ns/user) = $(readlink /proc/" + h.property("kvd", "MainPID") + "/ns/user)")
	h.expectNot("grep -h PrivateUsers /usr/lib/systemd/system/kvd*", "PrivateUsers")
	h.expect("systemctl show -p OOMPolicy kvd", "OOMPolicy=continue")
	h.run("rm -f /bin/kill /usr/bin/kill; systemctl reload kvd")
	h.waitFor("journalctl -u kvd", "reloaded the configuration")
}

const serviceDropIn = "/etc/systemd/system/kvd.service.d/override.conf"

// upgradeIsHeldBack installs the package again, and expects a report and no restart.
func (h *host) upgradeIsHeldBack(report ...string) {
	h.t.Helper()
	h.keepsProcess(func() { h.expect("dpkg -i "+fixtures(h.t).deb, append(report, "keeps running the old version")...) })
	h.waitFor("journalctl -t kvd -p warning", report...)
}

// upgradeRestarts installs the package again, and expects a new process that serves.
func (h *host) upgradeRestarts(install string) {
	h.t.Helper()
	before := h.property("kvd", "MainPID")
	h.t.Log(h.run(install))
	h.waitForNewProcess("kvd", before) // The package waits only 15 s for the restart to begin.
	h.waitFor("kvctl get greeting", "hello")
}

func (h *host) checkUnitSettings() {
	h.write(serviceDropIn, "[Service]\nEnvironment=AWS_REGION=none\n")
	h.setConfig("an-option-that-is-gone = 1")
	h.upgradeIsHeldBack("an-option-that-is-gone")

	h.setConfig()
	h.write("/etc/kvd/environment", "KVD_MAX_TXN_OPS=many\n")
	h.write(serviceDropIn, "[Service]\nEnvironmentFile=/etc/%p/environment\n")
	h.upgradeIsHeldBack("KVD_MAX_TXN_OPS")

	h.write(serviceDropIn, "[Service]\nExecStart=\nExecStart=/usr/bin/kvd --a-flag-that-is-gone\n")
	h.upgradeIsHeldBack("a-flag-that-is-gone")

	h.write(serviceDropIn, "[Service]\nEnvironment=ETCD_CLIENT_CERT_AUTH=true\n")
	h.upgradeIsHeldBack("rename the ETCD_ variables to KVD_CLIENT_CERT_AUTH")

	h.write(serviceDropIn, "[Service]\nLimitAS=16G\nEnvironment=KVD_QUOTA_BACKEND_BYTES=8GiB\n")
	h.upgradeIsHeldBack("LimitAS=", "remove the limit")

	h.run("rm " + serviceDropIn + "; " + makeKeys)
	h.setConfig(`peer-cert-file = "/etc/kvd/tls/tls.crt"`, `peer-key-file = "/etc/kvd/tls/tls.key"`) // only root can read them
	h.upgradeIsHeldBack("permission denied")

	h.setConfig(`peer-cert-file = "credential:tls.crt"`, `peer-key-file = "/run/credentials/kvd.service/tls.key"`)
	h.upgradeIsHeldBack("LoadCredential=")
	h.write(serviceDropIn, credentials)
	h.run("systemctl daemon-reload; kvd config check --unit; systemctl restart kvd; systemctl reload kvd")
	h.upgradeRestarts("dpkg -i " + fixtures(h.t).deb)
	h.run("echo garbage >/etc/kvd/tls/tls.key")
	h.upgradeIsHeldBack("peer-cert-file")
	h.setConfig()
}

func (h *host) checkDataLimits() {
	h.run("rm " + serviceDropIn + "; systemctl daemon-reload; head -c 300000 /dev/zero | kvctl put large")
	h.setConfig(`quota-backend-bytes = "200KiB"`)
	h.waitFor("kvd config check --unit", "quota-backend-bytes")
	h.upgradeIsHeldBack("quota-backend-bytes", "NOSPACE")
	h.setConfig()
}

func (h *host) checkRemoteRestart() {
	h.keepsProcess(func() {
		h.write(serviceDropIn, "[Service]\nEnvironmentFile=/etc/kvd/environment\n") // without a daemon-reload
		h.expectFailure(1, "kvctl cluster restart", "KVD_MAX_TXN_OPS")
		h.expectFailure(1, "kvctl member may-stop", "KVD_MAX_TXN_OPS")
		h.run("kvctl member may-stop --skip-check; rm " + serviceDropIn)

		h.setConfig(`listen-metrics-urls = "http://192.0.2.1:2381"`)
		h.expectFailure(1, "kvctl cluster restart", "this host does not have the address")

		h.setConfig()
		h.write("/etc/kvd/other.toml", instance("one", 12379))
		h.write(serviceDropIn, "[Service]\nExecStart=\nExecStart=/usr/bin/kvd --config-file=/etc/kvd/other.toml\n")
		h.run(enableBoth)
		h.expectFailure(1, "kvctl cluster restart", "127.0.0.1:2379", "127.0.0.1:12379")
		h.run("rm " + serviceDropIn + "; systemctl daemon-reload")
	})
}

func (h *host) checkOtherUser() {
	h.write("/etc/systemd/system/app.service", "[Unit]\nBindsTo=kvd@other.service\nAfter=kvd@other.service\n[Service]\nExecStart=sleep infinity\n")
	h.write("/etc/systemd/system/kvd@other.service.d/user.conf", "[Service]\nUser=etcd\nGroup=etcd\nStateDirectory=\nStateDirectory=etcd\n"+
		"ExecStart=\nExecStart=/usr/local/bin/etcd --config-file=/etc/other.toml\n")
	h.run("useradd -r etcd && ln -s /usr/bin/kvd /usr/local/bin/etcd && install -m 0644 /etc/kvd/other.toml /etc/other.toml && systemctl daemon-reload && systemctl start app")
	before := h.property("kvd@other", "MainPID")
	h.run("kvctl cluster restart --timeout=2m --endpoints=unix:///run/kvd-other/kvd.sock")
	if h.property("kvd@other", "MainPID") == before {
		h.t.Errorf("process %s was not replaced", before)
	}
	h.waitFor("systemctl show -p ActiveState app", "=active")
	h.run("systemctl stop kvd@other")
	// A process that is no member is not served.
	h.keepsProcess(func() {
		h.try("curl -s --http0.9 --max-time 60 --unix-socket /run/kvd-restart.sock -o response http://localhost/")
		h.expect("cat response", "not the main process")
	})
}

func (h *host) checkCopiedUnit() {
	h.writeStored("/etc/systemd/system/kvd.service", "kvd.service")
	h.run("systemctl daemon-reload")
	h.setConfig(`listen-metrics-urls = "http://127.0.0.1:2381"`)
	h.upgradeRestarts("kvctl cluster restart --timeout=2m")
	h.expectSockets("127.0.0.1:2379", "127.0.0.1:2380", "127.0.0.1:2381")
	h.run("systemctl stop kvd")
	h.expectSockets()
	h.setConfig()
	h.run("rm /etc/systemd/system/kvd.service; systemctl disable kvd.socket kvd-peer.socket; systemctl start kvd")
}

func (h *host) checkUnrunnableCheck() {
	h.write(serviceDropIn, "[Service]\nLoadCredential=key:/etc/kvd/lost\n")
	h.upgradeIsHeldBack("the check could not run", "status 243")
	if h.os.name != debian11.name { // as after a firmware update that changes a PCR
		h.write(serviceDropIn, "[Service]\nLoadCredentialEncrypted=kvd-authority:/etc/kvd/environment\n")
		h.upgradeIsHeldBack("the check could not run", "status 243")
	}
	h.write(serviceDropIn, "[Service]\nExecStartPre=/usr/local/bin/gone\n")
	h.upgradeIsHeldBack("/usr/local/bin/gone does not exist")
	h.write(serviceDropIn, "[Service]\nLimitNOFILE=64\n")
	h.upgradeIsHeldBack("64 is too low")
	h.write(serviceDropIn, "[Service]\nExecStart=\nExecStart=/bin/sh -c 'exec /usr/bin/kvd'\n")
	h.upgradeIsHeldBack("does not run kvd directly")
	h.run("rm " + serviceDropIn + "; systemctl daemon-reload")
	// The member may be repeating the failed check.
	h.waitFor("{ systemctl list-units --all; ls /run /run/systemd/system; } | grep kvd-check- || echo removed", "removed")
}

// checkNeedrestart relies on the upgrades before it, which have replaced the running binary.
func (h *host) checkNeedrestart() {
	const automatic = "needrestart -l -r a"
	h.keepsProcess(func() { h.expect(automatic, "Service restarts being deferred", "kvd.service") })
	h.upgradeRestarts("rm /etc/needrestart/conf.d/kvd.conf; " + automatic)
}

func (h *host) checkRPMReinstall() {
	force := " --force-debian"
	if h.os.name == debian13.name { // whose rpm has no such option
		force = ""
	}
	rpm := force + " --nodeps " + fixtures(h.t).rpm
	h.run("dpkg --purge kvd && rpm -i" + rpm)
	h.run(configure + "; echo KVD_BACKUP_KEEP=3 >>/etc/kvd/backup.env; cp /etc/kvd/kvd.toml mine.toml; systemctl start kvd")
	h.upgradeRestarts("rpm -U --replacepkgs" + rpm)
	h.run("rpm -e kvd" + force)
	h.expectNot("find /usr/share /usr/lib/systemd /usr/libexec -name '*kvd*'", "kvd")
	h.run("rpm -i" + rpm + " && cmp mine.toml /etc/kvd/kvd.toml && systemctl start kvd")
	h.expect("tail -n 1 /etc/kvd/backup.env; stat -c '%a %U:%G' /etc/kvd/kvd.toml; kvctl get greeting", "KVD_BACKUP_KEEP=3", "640 root:kvd", "hello")
}
