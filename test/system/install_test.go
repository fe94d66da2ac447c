package system

import (
	"os"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// These comments mark the blocks of the manual that the tests run.
const (
	onBooted = "<!-- tested on a booted host -->"
	withRPM  = "<!-- tested on a booted host with rpm -->"
)

// installationSteps returns the installation guide with the systemd, monitoring, backup and
// upgrade guides inserted where their commands apply: while kvd is installed and running.
func installationSteps(t *testing.T) string {
	t.Helper()
	guide := func(name string) string {
		return string(testkit.Value(os.ReadFile("../../docs/guides/" + name))(t))
	}
	text := guide("installation.md")
	for _, insert := range []struct{ page, heading string }{
		{"systemd.md", "\n## Host an apt or dnf repository\n"},
		{"monitoring.md", "\n## Socket activation\n"},
		{"backup.md", "\n## Socket activation\n"},
		{"upgrades.md", "\n## Uninstall\n"},
	} {
		before, after, found := strings.Cut(text, insert.heading)
		if !found {
			t.Fatalf("installation.md has no heading %q", insert.heading)
		}
		text = before + guide(insert.page) + insert.heading + after
	}
	return text
}

// blocks returns the shell blocks of installationSteps that follow mark, in order.
func blocks(t *testing.T, mark string) []string {
	t.Helper()
	var all []string
	for _, part := range strings.Split(installationSteps(t), mark+"\n")[1:] {
		text, ok := strings.CutPrefix(part, "```sh\n")
		end := strings.Index(text, "\n```")
		if !ok || end < 0 {
			t.Fatalf("no shell block behind the mark: %.60q", part)
		}
		all = append(all, text[:end])
	}
	return all
}

// TestDebInstallsAsDocumented runs the document's blocks on a
// host that has the clone's dist directory, one after the other.
func TestDebInstallsAsDocumented(t *testing.T) {
	t.Parallel()
	all := blocks(t, onBooted)
	if len(all) < 5 {
		t.Fatalf("%d blocks are marked", len(all))
	}
	h := newHost(t, "readme")
	h.run("ln -s /packages/dist /root/dist")
	for _, block := range all {
		name, _, _ := strings.Cut(block, "\n")
		h.step(name, func() {
			h.write("/root/block", block)
			out := h.run("sh -e /root/block </dev/null")
			for command, shown := range shows {
				if strings.Contains(block, command) && !strings.Contains(out, shown) {
					h.t.Errorf("%s: nothing of %q in\n%s", command, shown, out)
				}
			}
		})
	}
	h.expect("test -e /etc/kvd || test -e /var/lib/kvd || test -e /usr/bin/kvd || echo gone", "gone")
}

// TestRPMInstallsAsDocumented does the same with the rpm: it installs, upgrades and removes it.
func TestRPMInstallsAsDocumented(t *testing.T) {
	t.Parallel()
	all := blocks(t, withRPM)
	if len(all) != 3 {
		t.Fatalf("%d blocks are marked", len(all))
	}
	p, h := fixtures(t), newHost(t, "redhat")
	// On Debian, rpm must be forced to install, and does not know the installed packages.
	h.write("/usr/local/sbin/rpm", "#!/bin/sh\nexec /usr/bin/rpm --nodeps --force-debian \"$@\"\n")
	h.run("chmod +x /usr/local/sbin/rpm; ln -s /packages/previous /root/dist")
	block := func(text string) { h.run("PATH=/usr/local/sbin:$PATH; " + text) }
	block(all[0])
	h.expect("systemctl is-active kvd || true; kvd version", "inactive", "kvd Version: "+versionOf(p.previousDeb)+"\n")
	h.run(configure + "; systemctl start kvd; kvctl put greeting hello; ln -sfn /packages/dist /root/dist")
	block(all[1])
	h.waitForVersion(p.deb)
	h.expect("kvctl get greeting", "hello")
	block(all[2])
	h.expect("systemctl is-active kvd || true; test -e /usr/bin/kvd || echo gone; ls /etc/kvd; ls -d /var/lib/kvd/member", "inactive", "gone", "kvd.toml.rpmsave", "/var/lib/kvd/member")
}

// shows is what commands of the document print, among other things.
var shows = map[string]string{
	"systemctl status kvd\n":     `Status: "leader, term 2, 1 of 1 members up, `,
	"kvctl put greeting":         "OK",
	"get greeting":               "hello",
	"systemctl start kvd-backup": "is verified",
	"ls /var/backups/kvd":        ".db",
	"journalctl -u kvd\n":        "ready to serve client requests",
	"-o verbose":                 "MESSAGE=",
	"endpoint health":            "is healthy",
}
