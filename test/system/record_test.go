package system

import (
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// expectRejectedStart checks that kvd.service does not start, and that the journal and "kvd config check"
// give the same reason.
func (h *host) expectRejectedStart(reason string) {
	h.t.Helper()
	h.expectFailure(78, "kvd config check", reason)
	h.expectFailure(1, "systemctl restart kvd")
	h.waitFor("journalctl -u kvd -n 8 -o cat", reason)
	h.run("systemctl stop kvd")
}

func TestAServiceRemembersItsMember(t *testing.T) {
	t.Parallel()
	h := newHost(t, "remembers")
	h.installAndRun("kvd cluster create --address=127.0.0.1")
	h.run("kvctl put greeting hello")
	serves := func(change string) {
		h.t.Helper()
		h.run(change + " && kvd config check && systemctl restart kvd")
		h.expect("kvctl get greeting", "hello")
	}
	h.step("further state and runtime directories change nothing", func() {
		h.write(serviceDropIn, "[Service]\nStateDirectory=backups\nRuntimeDirectory=aws\n")
		serves("systemctl daemon-reload")
		h.run("test -S /run/kvd/kvd.sock && rm " + serviceDropIn + " && systemctl daemon-reload")
	})
	h.step("a dangling configuration link is an error", func() {
		h.run("mv /etc/kvd/kvd.toml . && ln -s /mnt/kvd.toml /etc/kvd/kvd.toml")
		h.expectRejectedStart("symbolic link to /mnt/kvd.toml")
		h.run("mv kvd.toml /etc/kvd")
	})
	h.step("the copy below a missing bind mount is not served", func() {
		const mount = "mount --bind /srv/kvd /var/lib/kvd"
		serves("cp -a /var/lib/kvd /srv/kvd && " + mount)
		h.run("systemctl stop kvd && umount /var/lib/kvd")
		h.expectRejectedStart("/var/lib/kvd, which is not mounted")
		serves(mount)
	})
	h.step("a purge and a new installation do not drop TLS", func() {
		h.run("apt-get purge -y kvd")
		h.install()
		h.expectRejectedStart("without TLS")
		h.write("/etc/kvd/kvd.toml.d/log.toml", `log-level = "info"`)
		h.run("chmod -R a+rX /etc/kvd/kvd.toml.d")
		h.expectRejectedStart("weaker TLS")
		serves("kvd cluster create --address=127.0.0.1 --yes")
	})
	h.step("a host that was reset starts with the defaults", func() {
		h.run("kvd cluster reset --yes && systemctl start kvd")
		h.expectNot("kvctl get greeting", "hello")
	})
}

func TestAnEmptiedHostStartsOver(t *testing.T) {
	t.Parallel()
	h := newHost(t, "emptied")
	h.install()
	const (
		create  = "kvd cluster create --address=127.0.0.1"
		newDisk = "mount --bind $(mktemp -dp /srv) "
		wipe    = "systemctl stop kvd && rm -r /var/lib/kvd/* && "
		written = "find /etc/kvd /var/lib/kvd /var/lib/kvd-rejoin | sort"
	)
	changesNothing := func(do func()) {
		before := h.run(written)
		do()
		if after := h.run(written); after != before {
			h.t.Fatalf("the files have changed from\n%s\nto\n%s", before, after)
		}
	}
	h.step("with the sample configuration", func() {
		h.run(configure + " && systemctl start kvd && " + wipe + "cat /usr/share/kvd/kvd.toml >/etc/kvd/kvd.toml && systemctl start kvd")
	})
	h.step("only at a terminal if a new disk hides the data", func() {
		h.run("systemctl stop kvd && " + newDisk + "/var/lib/kvd")
		changesNothing(func() {
			h.expectFailure(78, create+" --yes", "nothing was changed", "umount /var/lib/kvd")
			h.expectFailure(1, "echo no | script -qec '"+create+" --auto-compaction-retention=1h' /dev/null", "may still exist", "canceled")
		})
		h.runOnTerminal(create + " --auto-compaction-retention=1h")
		h.run("kvd cluster reset --yes && umount /var/lib/kvd && systemctl start kvd")
	})
	h.step("also in a script if the data is gone", func() {
		h.run(wipe + newDisk + "/var/lib/kvd")
		changesNothing(func() { h.expect(create+" --dry-run", "starts over") })
		h.expect(create, "starts over", "The cluster has 1 member")
	})
	h.step("as a joining host", func() {
		h.run("kvd cluster reset --yes && umount /var/lib/kvd && systemctl start kvd && " + wipe + newDisk + "/var/lib/kvd")
		other := h.run("chown kvd: /var/lib/kvd && " + create + " --config-file=/etc/kvd/other.toml --name=other --client-port=2479 --peer-port=2480")
		h.expect(joinCommand.FindString(other)+" --address=127.0.0.1", "starts over", "This host is a member of the cluster, and votes.")
	})
}

func TestTheDataMovesToAnotherDiskAsDocumented(t *testing.T) {
	t.Parallel()
	h := newHost(t, "moved")
	h.installAndRun("kvd cluster create --address=127.0.0.1")
	_, section, _ := strings.Cut(testkit.Read(t, "../../docs/guides/maintenance.md"), "## Change the data directory")
	move := codeBlock(section, "sh")
	h.run("kvctl put greeting hello && cp -a /etc/kvd before && mkdir /data && mount -t tmpfs -o size=64k disk /data")
	h.step("a failed copy leaves the member intact", func() {
		h.expectFailure(1, move, "No space left")
		h.expect("systemctl unmask --runtime kvd && systemctl start kvd && rm -r /data/kvd && kvctl get greeting", "hello")
	})
	h.step("the member no longer needs the old copy", func() {
		h.write("/etc/systemd/system/app.service", "[Unit]\nWants=kvd.service kvd.socket\nAfter=kvd.service\n[Service]\nExecStart=/bin/sleep infinity\n")
		h.run("systemctl enable kvd.socket kvd-peer.socket && systemctl restart kvd && systemctl start app")
		const restartsDuringTheCopy = `cp() { systemctl restart app; kvctl --command-timeout=1s --dial-timeout=1s get greeting; command cp "$@"; }; `
		h.run("mount -o remount,size=1g /data; " + restartsDuringTheCopy + move)
		h.expect("ls -l /proc/$(systemctl show -P MainPID kvd)/fd; systemctl list-sockets", "/data/kvd/member/snap/db", "kvd.socket", "kvd-peer.socket")
		h.expect("mv /var/lib/kvd old && systemctl restart kvd && kvctl get greeting && kvctl cluster invite", "hello")
	})
	h.step("a configured data-dir stops the script before it stops kvd", func() {
		h.keepsProcess(func() { h.expectFailure(1, strings.ReplaceAll(move, "/data/kvd", "/data/next"), "data-dir") })
	})
	h.step("the old copy is rejected", func() {
		h.run("systemctl stop kvd && cp -a old/. /var/lib/kvd && cp -a before/. /etc/kvd")
		h.expectRejectedStart("holds older data")
	})
}

func TestATakenOverHostServesNoEmptyStore(t *testing.T) {
	t.Parallel()
	h := debian13.newHost(t, "reinstalled", debian13.etcdPackages(t), "--bind="+t.TempDir()+":/data")
	const etcdctl = "etcdctl --dial-timeout=60s --command-timeout=60s "
	h.run("apt-get install -y /etcd/*.deb " + fixtures(t).deb)
	h.run("install -d -o etcd -m 700 /data/etcd && chmod 755 /data && echo ETCD_DATA_DIR=/data/etcd >>/etc/default/etcd")
	h.run("systemctl restart etcd && " + etcdctl + "put greeting hello")
	h.expect("kvd takeover --yes", "This member now runs kvd")
	h.step("after a purge and a new installation", func() {
		h.run("dpkg -P kvd && dpkg -i " + fixtures(t).deb)
		h.expectRejectedStart("'kvd takeover' has run on this host")
	})
	h.step("after a rollback, while etcd is down", func() {
		h.expect("kvd takeover --rollback --yes", "This member now runs etcd")
		h.expect(etcdctl+"get greeting", "hello")
		h.run("systemctl stop etcd")
		h.expectRejectedStart("'kvd takeover' has run on this host")
	})
}

func TestStatusReportsABrokenUnit(t *testing.T) {
	t.Parallel()
	h := newHost(t, "broken")
	h.serve()
	h.write("/etc/systemd/system/kvd.service.d/typo.conf", "[Service]\nEnvironment=KVD_QUOTA_BACKEND_BYTES=large\n")
	h.expectFailure(1, "kvctl member may-stop", "might not start again")
	h.waitFor("kvctl status", "DEGRADED", "the next start may fail")
	h.run("rm /etc/systemd/system/kvd.service.d/typo.conf && systemctl daemon-reload")
	h.waitFor("kvctl status", "healthy")
}
