package system

import (
	"strings"
	"testing"
)

func TestInstallingStartsNothing(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
dpkg -i "$deb"
state
cat /told
`)
	wantLines(t, out, "/etc/kvd 750 root:kvd", "/etc/kvd/kvd.toml 640 root:kvd", "/etc/kvd/backup.env 640 root:kvd",
		"/var/lib/kvd 700 kvd:kvd", "/var/backups/kvd 700 kvd:kvd", "install ok installed",
		"kvd:kvd key-value store:/var/lib/kvd:/usr/sbin/nologin", "systemctl --system daemon-reload")
	wantAbsent(t, out, "systemctl start", "systemctl restart", "systemctl enable", "try-restart")
}

// Debian also packages each of systemd's two commands separately, so one may be installed without the other.
func TestPackageDependsOnTheCommandsOfPostinst(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
mkdir -p /alone/updates /alone/info
known() { printf 'Package: %s\nStatus: install ok installed\nVersion: 252\nArchitecture: amd64\nMaintainer: nobody\nDescription: none\n\n' "$1"; }
{
	known libc6
	known systemd-standalone-sysusers
	dpkg-deb -f "$deb" | sed '1a Status: install ok unpacked'
} >/alone/status
command dpkg --admindir=/alone --no-act --configure kvd 2>&1 || true
`)
	wantLines(t, out, ` kvd depends on systemd \| systemd-standalone-tmpfiles; however:`)
	wantAbsent(t, out, "depends on libc6", "depends on systemd | systemd-standalone-sysusers")
}

func TestUpgradeRestartsOnlyRunningServices(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
older
dpkg -i /older.deb
echo 'name = "mine"' >>/etc/kvd/kvd.toml
echo data >/var/lib/kvd/data
state >/before
run kvd.service kvd@second.service
: >/told
dpkg -i "$deb"
state >/after
diff /before /after
tail -1 /etc/kvd/kvd.toml
cat /told
`)
	wantLines(t, out, `name = "mine"`, `systemctl try-restart kvd.service kvd@second.service`)
	wantAbsent(t, out, "systemctl stop", "systemctl start", "systemctl restart")
}

func TestAnUpgradeAsksNothingAboutAChangedConfiguration(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
older
dpkg -i /older.deb
cmp /usr/share/kvd/kvd.toml /etc/kvd/kvd.toml
echo 'name = "mine"' >>/etc/kvd/kvd.toml
dpkg-deb -R "$deb" /newer
echo '# another-option = 1' >>/newer/usr/share/kvd/kvd.toml
dpkg-deb -Znone -b /newer /newer.deb >/dev/null
dpkg -i /newer.deb </dev/null
tail -n 1 /etc/kvd/kvd.toml /usr/share/kvd/kvd.toml
rm /etc/kvd/kvd.toml
dpkg -i /newer.deb </dev/null
[ -e /etc/kvd/kvd.toml ] || echo 'not made again'
`)
	wantLines(t, out, `name = "mine"`, "# another-option = 1", "not made again")
}

func TestUpgradeSkipsServicesThatFailTheCheck(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
printf '#!/bin/sh\ncase "$*" in *--unit=kvd@second.service) echo "fault: name"; exit 78 ;; esac\n' >/small/usr/bin/kvd
dpkg-deb -Znone -b /small "$deb" >/dev/null
older
dpkg -i /older.deb
run kvd.service kvd@second.service kvd@third.service
dpkg -i "$deb"
cat /told /log
`)
	wantLines(t, out, "systemctl try-restart kvd.service kvd@third.service", "fault: name", "Fix that, then: systemctl restart kvd@second.service")
}

func TestARestartThatFailsDoesNotBreakTheUpgrade(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
older
dpkg -i /older.deb
run kvd.service
sed -i 's/^case .*/&\n*try-restart*) exit 1 ;;/' /usr/bin/systemctl
dpkg -i "$deb"
cat /log
state
`)
	wantLines(t, out, "kvd did not start; 'systemctl status kvd.service' says why.", "install ok installed")
}

func TestPolicyRcDIsHonored(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
older
dpkg -i /older.deb
printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d
run kvd.service
: >/told
dpkg -i "$deb"
dpkg -r kvd
cat /told
`)
	wantAbsent(t, out, "systemctl try-restart", "systemctl stop")
}

func TestARemovalStopsEverythingAndKeepsConfigurationAndData(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
dpkg -i "$deb"
echo 'name = "mine"' >>/etc/kvd/kvd.toml
echo data >/var/lib/kvd/data
echo snapshot >/var/backups/kvd/kvd-20260101T000000Z.db
: >/told
dpkg -r kvd
cat /told
state
dpkg -i "$deb"
tail -1 /etc/kvd/kvd.toml
cat /var/lib/kvd/data
`)
	wantLines(t, out, `systemctl stop .*kvd.socket kvd-peer.socket kvd.service kvd@\*.service`, "/var/lib/kvd/data 644 root:root",
		"/var/backups/kvd/kvd-20260101T000000Z.db 644 root:root", "/etc/kvd/kvd.toml 640 root:kvd", "deinstall ok config-files",
		`name = "mine"`, "data")
}

func TestPurgeRemovesConfigurationAndKeepsData(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
dpkg -i "$deb"
echo second >/etc/kvd/second.toml
echo data >/var/lib/kvd/data
mkdir -p /etc/systemd/system/multi-user.target.wants
ln -s /usr/lib/systemd/system/kvd@.service /etc/systemd/system/multi-user.target.wants/kvd@second.service
dpkg -P kvd
grep stays /log
state
ls /etc/systemd/system/multi-user.target.wants
`)
	wantLines(t, out, "The data in /var/lib/kvd stays; /etc/kvd/purge-data was not there.", "/var/lib/kvd/data 644 root:root", "not known", "kvd:kvd key-value store:.*")
	wantAbsent(t, out, "/etc/kvd/kvd.toml", "/etc/kvd/second", "/etc/kvd 750", "deb-systemd-helper-enabled/", "kvd@second")
}

func TestPurgeRemovesDataIfRequested(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
dpkg -i "$deb"
touch /etc/kvd/purge-data
mkdir /elsewhere /var/lib/kvd/member
echo data >/var/lib/kvd/member/data
rmdir /var/backups/kvd
mv /var/lib/kvd /elsewhere/kvd
ln -s /elsewhere/kvd /var/lib/kvd
mkdir /var/backups/kvd
echo snapshot >/var/backups/kvd/kvd-20260101T000000Z.db
dpkg -r kvd
[ -e /elsewhere/kvd/member/data ] && echo 'kept by the removal'
dpkg -P kvd
state
find /elsewhere
`)
	wantLines(t, out, "kept by the removal", "/var/backups/kvd/kvd-20260101T000000Z.db 644 root:root", "not known", "/elsewhere/kvd")
	wantAbsent(t, out, "/elsewhere/kvd/member", "/var/lib/kvd ", "/etc/kvd")
}

func TestUpgradeKeepsAStatOverride(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
dpkg -i "$deb"
dpkg-statoverride --update --add root root 0600 /etc/kvd/kvd.toml
dpkg -i "$deb"
state
`)
	wantLines(t, out, "/etc/kvd/kvd.toml 600 root:root", "/etc/kvd/backup.env 640 root:kvd")
}

// changeOwners gives the package's paths to another user, and records the result in /before.
const changeOwners = `
chown daemon:daemon /etc/kvd /etc/kvd/* /var/lib/kvd /var/backups/kvd
chmod 0710 /etc/kvd /var/lib/kvd
chmod 0600 /etc/kvd/*
state >/before
`

func TestAnUpgradeKeepsOwnersAndModes(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
echo '# an older default' >>/small/etc/kvd/backup.env
older
dpkg -i /older.deb`+changeOwners+`
mount --bind -o ro /etc/kvd/kvd.toml /etc/kvd/kvd.toml
dpkg -i "$deb"
systemd-tmpfiles --create kvd.conf # as another package's trigger may
state | diff /before -
dpkg -r kvd
dpkg -i "$deb"
state | diff /before -
state
`)
	wantLines(t, out, "/etc/kvd/backup.env 600 daemon:daemon", "/var/lib/kvd 710 daemon:daemon", "install ok installed")
}

func TestAFirstInstallationKeepsAFileThatItCannotChange(t *testing.T) {
	t.Parallel()
	out := runScript(t, `
mkdir /etc/kvd
ln -s /not/mounted/kvd.toml /etc/kvd/kvd.toml
dpkg -i "$deb"
readlink /etc/kvd/kvd.toml
dpkg -P kvd
install -D -m 0644 /dev/null /etc/kvd/kvd.toml
mount --bind -o ro /etc/kvd/kvd.toml /etc/kvd/kvd.toml
dpkg -i "$deb"
state
`)
	wantLines(t, out, "/not/mounted/kvd.toml", "/etc/kvd/kvd.toml 644 root:root", "install ok installed")
}

// steps are what dpkg calls the maintainer scripts with, each with what is before
// it.
var steps = map[string]struct{ before, call string }{
	"install": {`dpkg --unpack "$deb"`, `kvd.postinst configure ""`},
	"upgrade": {`dpkg -i "$deb"; echo data >/var/lib/kvd/data`, `kvd.postinst configure 0.0.1-1`},
	"remove":  {`dpkg -i "$deb"; echo data >/var/lib/kvd/data`, `kvd.prerm remove`},
	"removed": {`dpkg -i "$deb"; echo data >/var/lib/kvd/data`, `kvd.postrm remove`},
	"purge": {`dpkg -i "$deb"; dpkg -r kvd; mkdir /var/lib/kvd/member; echo data >/var/lib/kvd/member/data
		touch /etc/kvd/purge-data`, `kvd.postrm purge`},
}

// TestInterruptedDebScriptsCompleteOnTheNextRun kills the maintainer scripts at each
// command that they call. The next run must come to where an undisturbed one does.
func TestInterruptedDebScriptsCompleteOnTheNextRun(t *testing.T) {
	for name, s := range steps {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			out := runScript(t, cut+s.before+`
export DPKG_MAINTSCRIPT_PACKAGE=kvd DPKG_MAINTSCRIPT_NAME=script
call() { /var/lib/dpkg/info/`+s.call+`; }
cut_everywhere
`)
			if n := interruptions(t, out); strings.Count(out, "survived") > n/2 {
				t.Errorf("of %d cuts most were none:\n%s", n, out)
			}
		})
	}
}
