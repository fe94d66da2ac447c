package system

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

var debianWithSELinux = newDebian("bookworm", "252", ",udev,selinux-policy-default,linux-image-cloud-amd64")

// overSerialPort runs the script $1 through the named pipes $0.in and $0.out; see testdata/prepare-guest.
const overSerialPort = `
echo "$(printf %s "$1" | base64 -w0) $(base64 -w0)" >"$0.in"
read -r status output <"$0.out"
echo "$output" | base64 -d
exit "$status"
`

// newGuest boots an emulated machine that enforces SELinux and has no network. It runs one command at a time.
func newGuest(t *testing.T) *host {
	t.Helper()
	tree := hostTree(t, debianWithSELinux)
	h := &host{t: t, os: debianWithSELinux, name: "guest", dir: t.TempDir()}
	testkit.Output(t, "unshare", "--mount", "testdata/prepare-guest", tree, fixtures(t).dir, h.dir)
	port := filepath.Join(h.dir, "port")
	testkit.Output(t, "mkfifo", port+".in", port+".out")
	h.shell = func(ctx context.Context, script string) *exec.Cmd {
		return exec.CommandContext(ctx, "sh", "-c", overSerialPort, port, script)
	}

	// NVMe would need no initial RAM disk, but QEMU 7.2's controller can stop completing requests.
	qemu := exec.Command("qemu-system-x86_64", "-nodefaults", "-display", "none", "-nic", "none", "-m", "2G", "-no-reboot",
		"-kernel", filepath.Join(tree, "vmlinuz"), "-initrd", filepath.Join(tree, "initrd.img"),
		"-append", "root=/dev/vda rw console=ttyS0 mitigations=off security=selinux audit=1 systemd.unit=multi-user.target "+
			"systemd.wants=serial-shell.service systemd.mask=getty.target systemd.default_timeout_start_sec=600",
		"-drive", "file="+h.dir+"/disk,format=raw,cache=unsafe,if=virtio",
		"-serial", "stdio", "-serial", "pipe:"+port)
	console := testkit.Value(os.Create(h.console()))(t)
	defer console.Close()
	qemu.Stdout, qemu.Stderr = console, console
	qemu.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	testkit.Must(t, qemu.Start())
	t.Cleanup(func() {
		qemu.Process.Kill()
		qemu.Wait()
		if t.Failed() {
			t.Log(testkit.Read(t, h.console()))
		}
	})
	testkit.Within(t, 3*bootTimeout, "the guest boots", func() bool {
		return strings.Contains(testkit.Read(t, h.console()), "the shell is ready")
	})
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(h.try("journalctl -n 60 -u 'kvd*'; journalctl -g 'avc: +denied'"))
		}
	})
	return h
}

func TestEveryUnitRunsUnderEnforcingSELinux(t *testing.T) {
	if os.Getenv("KVD_TEST_SELINUX") == "" {
		testkit.SkipExpected(t, "it emulates a machine; make ci SUITE=hosts/selinux runs it")
	}
	h := newGuest(t)
	h.expect("getenforce", "Enforcing")
	// Debian's rpm does not label the files that it installs.
	h.run("rpm -i --nodeps " + fixtures(t).rpm + " && rpm -ql kvd | restorecon -F -f - && systemctl daemon-reload")
	const kvctl = "kvctl --dial-timeout=1m --command-timeout=1m "
	h.step("the service", func() {
		h.run("kvd cluster create --address=127.0.0.1 && " + kvctl + "put greeting hello && systemctl reload kvd")
		h.expect("cat /proc/"+h.property("kvd", "MainPID")+"/attr/current", "initrc_t")
	})
	h.step("the backup", func() {
		h.run("systemctl start kvd-backup.timer kvd-backup && ls /var/backups/kvd/*.db")
	})
	h.step("a renewal", func() {
		h.run(kvctl + "client-certificate app --role=root --renewable --ttl=6m --dir=/var/lib/app")
		h.write("/etc/kvctl/app.env", startsDaemon)
		h.run("ln -s /var/lib/app /etc/kvctl/app && chown -R daemon: /var/lib/app && cp /var/lib/app/app.crt first")
		// The timer must not fire while a later step stops the member.
		h.run("systemctl start kvd-renew@app.timer && systemctl stop kvd-renew@app.timer")
		h.waitFor("systemctl start kvd-renew@app && echo checked", "checked")
		h.waitUpTo(2*waitTimeout, "openssl x509 -in first -checkend 178 >/dev/null || echo due", "due")
		h.waitFor("systemctl start kvd-renew@app && ! cmp first /var/lib/app/app.crt && echo renewed", "renewed")
		h.expect("stat -c '%U %a' /var/lib/app/app.crt", "daemon 600")
		h.expectDaemon()
	})
	h.step("the sockets and their generator", func() {
		h.run(enableBoth + " && systemctl stop kvd && systemctl start kvd")
		h.expect("systemctl cat kvd.socket kvd-peer.socket", "kvd.socket.d/00-kvd-config.conf", "kvd-peer.socket.d/00-kvd-config.conf")
		h.expect("systemctl is-active kvd.socket kvd-peer.socket | xargs", "active active")
		h.waitFor("journalctl -u kvd-sockets", "Finished")
	})
	h.step("a coordinated restart", func() { h.upgradeRestarts(kvctl + "cluster restart --timeout=3m") })
	h.step("an instance, with its sockets and its backup", func() {
		h.write("/etc/kvd/east.toml", instance("east", 12379))
		h.write("/etc/kvd/east.backup.env", "KVCTL_ENDPOINTS=http://127.0.0.1:12379\n")
		h.run("systemctl stop kvd && systemctl enable kvd@east.socket kvd-peer@east.socket && systemctl start kvd@east")
		h.expectSockets("127.0.0.1:12379", "127.0.0.1:12380")
		h.waitFor("journalctl -u kvd-sockets@east", "Finished")
		h.run("systemctl start kvd-backup@east.timer kvd-backup@east && ls /var/backups/kvd/east/*.db")
	})
	h.expectNot("systemctl --failed", "kvd")
}
