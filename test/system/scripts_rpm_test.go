package system

import (
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// byRPM defines shell functions for the scripts. This machine runs Debian, so rpm skips the dependency check.
const byRPM = `
rpm() { command rpm "$@" --nodeps --force-debian; }
# links: what is enabled.
links() { find /etc/systemd/system -name '*kvd*' 2>/dev/null | LC_ALL=C sort; }
`

func TestInstallingTheRPMStartsNothing(t *testing.T) {
	t.Parallel()
	out := runScript(t, byRPM+`
rpm -i "$rpm"
state
cat /told
`)
	wantLines(t, out, "/etc/kvd 750 root:kvd", "/etc/kvd/kvd.toml 640 root:kvd", "/var/lib/kvd 700 kvd:kvd", "/var/backups/kvd 700 kvd:kvd",
		"kvd:kvd key-value store:/var/lib/kvd:/usr/sbin/nologin", "systemctl daemon-reload")
	wantAbsent(t, out, "systemctl start", "systemctl restart", "systemctl enable", "try-restart")
}

func TestAnUpgradeOfTheRPMKeepsOwnersAndModes(t *testing.T) {
	t.Parallel()
	out := runScript(t, byRPM+`
rpm -i "$rpm"`+changeOwners+`
rpm -U --replacepkgs "$rpm"
state | diff /before -
state
`)
	wantLines(t, out, "/etc/kvd 710 daemon:daemon", "/etc/kvd/kvd.toml 600 daemon:daemon", "/var/lib/kvd 710 daemon:daemon")
}

func TestAnRPMKeepsAConfigurationThatIsNewerThanTheSavedOne(t *testing.T) {
	t.Parallel()
	out := runScript(t, byRPM+`
rpm -i "$rpm"
echo 'name = "old"' >>/etc/kvd/kvd.toml
rpm -e kvd
echo 'name = "new"' >/etc/kvd/kvd.toml
rpm -i "$rpm"
tail -qn 1 /etc/kvd/kvd.toml /etc/kvd/kvd.toml.rpmsave | xargs
`)
	wantLines(t, out, "name = new name = old")
}

func TestRPMIsNotUnpackedIfItsUserCannotBeCreated(t *testing.T) {
	t.Parallel()
	out := runScript(t, byRPM+`
cp /usr/bin/systemd-sysusers /kept 2>/dev/null || cp /bin/systemd-sysusers /kept
printf '#!/bin/sh\nexit 1\n' >$(command -v systemd-sysusers)
if rpm -i "$rpm"; then echo 'it succeeds'; fi
[ -e /usr/bin/kvd ] && echo 'unpacked'
cp /kept $(command -v systemd-sysusers)
rpm -i "$rpm"
state
`)
	wantLines(t, out, "/etc/kvd/kvd.toml 640 root:kvd", "/var/lib/kvd 700 kvd:kvd")
	wantAbsent(t, out, "it succeeds", "unpacked")
}

func TestARemovalOfTheRPMKeepsConfigurationAndData(t *testing.T) {
	t.Parallel()
	out := runScript(t, byRPM+`
rpm -i "$rpm"
echo 'name = "mine"' >>/etc/kvd/kvd.toml
echo data >/var/lib/kvd/data
mkdir -p /etc/systemd/system/multi-user.target.wants
ln -s /usr/lib/systemd/system/kvd@.service /etc/systemd/system/multi-user.target.wants/kvd@second.service
: >/told
rpm -e kvd
cat /told
state
echo "links: $(links)"
[ -e /usr/bin/kvd ] || echo gone
tail -1 /etc/kvd/kvd.toml.rpmsave
`)
	wantLines(t, out, `systemctl stop .*kvd.socket kvd-peer.socket kvd.service .*kvd@\*.service`, `systemctl --no-reload disable .*kvd.service.*`,
		"/var/lib/kvd/data 644 root:root", `name = "mine"`, "links: ", "gone", "kvd:kvd key-value store:.*")
}

// rpmSteps are what rpm calls the scripts with, each with what is before it.
var rpmSteps = map[string]struct{ before, script, times string }{
	"before an installation": {`mkdir -p /etc/kvd`, "PREIN", "1"},
	"after an installation":  {`rpm -i --noscripts "$rpm"; systemd-sysusers kvd.conf`, "POSTIN", "1"},
	"after an upgrade":       {`rpm -i "$rpm"; echo data >/var/lib/kvd/data`, "POSTIN", "2"},
	"before a removal": {`rpm -i "$rpm"; echo data >/var/lib/kvd/data; mkdir -p /etc/systemd/system/multi-user.target.wants
		ln -s /usr/lib/systemd/system/kvd@.service /etc/systemd/system/multi-user.target.wants/kvd@second.service`, "PREUN", "0"},
	"after a removal": {`rpm -i "$rpm"; echo data >/var/lib/kvd/data; rpm -e --noscripts kvd`, "POSTUN", "0"},
}

// TestInterruptedRPMScriptsCompleteOnTheNextRun kills the scripts at
// each command that they call. The next run must come to where an undisturbed one
// does.
func TestInterruptedRPMScriptsCompleteOnTheNextRun(t *testing.T) {
	for name, s := range rpmSteps {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			out := runScript(t, byRPM+cut+`
saved="$saved etc/systemd/system"
command rpm -qp --qf '%{`+s.script+`}' "$rpm" >/scriptlet
`+s.before+`
call() { sh /scriptlet `+s.times+`; }
state() { find /etc/kvd /var/lib/kvd /var/backups/kvd -printf '%p %m %u:%g\n' 2>/dev/null | LC_ALL=C sort; getent passwd kvd; links; }
cut_everywhere
`)
			if n := interruptions(t, out); n > 1 && strings.Count(out, "survived") > n/2 {
				t.Errorf("of %d cuts most were none:\n%s", n, out)
			}
		})
	}
}

// TestTheRPMRunsItsScripts installs, upgrades and removes the package with rpm. The host runs Debian, so rpm
// skips the dependency check.
func TestTheRPMRunsItsScripts(t *testing.T) {
	testkit.Long(t)
	t.Parallel()
	p := fixtures(t)
	h := newHost(t, "rpm")
	h.run("rpm -i --nodeps --force-debian " + p.previousRPM)
	h.expect("id kvd", "(kvd)")
	h.expect("stat -c '%a %U:%G' /etc/kvd/kvd.toml", "640 root:kvd")
	h.expect("systemctl is-active kvd || true", "inactive")
	h.run(configure + "; systemctl enable --now kvd; kvctl put greeting hello")
	before := h.property("kvd", "MainPID")
	h.step("an upgrade restarts it and keeps the configuration", func() {
		h.run("rpm -U --nodeps --force-debian " + p.rpm)
		h.waitForNewProcess("kvd", before)
		h.expect("grep '^name' /etc/kvd/kvd.toml; kvctl get greeting; systemctl is-enabled kvd", `name = "one"`, "hello", "enabled")
		h.expectNot("rpm -V kvd --nodeps", "/usr/bin", "/usr/lib")
	})
	h.step("a removal stops it and keeps data and changed configuration", func() {
		h.run("rpm -e --force-debian kvd")
		h.expect("systemctl is-active kvd || true; test -e /usr/bin/kvd || echo gone", "inactive", "gone")
		h.expect("ls /etc/kvd/kvd.toml.rpmsave; ls -d /var/lib/kvd/member; id kvd", "rpmsave", "/var/lib/kvd/member", "(kvd)")
		h.expectNot("ls /etc/systemd/system/*.wants", "kvd")
	})
}
