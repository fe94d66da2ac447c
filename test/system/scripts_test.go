package system

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// scriptTimeout bounds how long a test's script may take on a busy machine.
const scriptTimeout = 10 * time.Minute

// packageDir is where "make package" has put the packages, for a test that boots no host.
func packageDir(t *testing.T) string {
	t.Helper()
	if *withHosts {
		testkit.SkipExpected(t, "it boots no host; make ci SUITE=packages/scripts runs it")
	}
	return testkit.Value(filepath.Abs(os.Getenv("KVD_TEST_PACKAGES")))(t)
}

func findPackage(t *testing.T, pattern string) string {
	t.Helper()
	found, err := filepath.Glob(filepath.Join(packageDir(t), pattern))
	if err != nil || len(found) != 1 {
		t.Fatalf("packages %s: %q, %v", pattern, found, err)
	}
	return found[0]
}

// setup creates the root directory for a script: this machine's root under an in-memory overlay, whose upper
// layer is also at /changed. systemctl is a stub that logs its arguments to /told, and reports the units in
// /running as active.
const setup = `
set -eu
mount --make-rprivate /
mount -t tmpfs tmpfs "$SCRATCH"
mkdir "$SCRATCH/upper" "$SCRATCH/work" "$SCRATCH/root"
mount -t overlay -o lowerdir=/,upperdir="$SCRATCH/upper",workdir="$SCRATCH/work" overlay "$SCRATCH/root"
root=$SCRATCH/root
for dir in dev proc; do mount --rbind "/$dir" "$root/$dir"; done
mount -t tmpfs tmpfs "$root/run"
mount -t tmpfs tmpfs "$root/tmp"
mkdir -p "$root/run/systemd/system" "$root/packages" "$root/changed"
mount --bind "$SCRATCH/upper" "$root/changed"
rm -f "$root/var/lib/man-db/auto-update"
rm -f "$root/usr/sbin/policy-rc.d"
touch "$root/packages/kvd.rpm"
mount --bind "$RPM" "$root/packages/kvd.rpm"
cp "$DEB" "$root/packages/kvd.deb"
: >"$root/told"
: >"$root/running"
cat >"$root/usr/bin/systemctl" <<'END'
#!/bin/sh
echo "systemctl $*" >>/told
case "$*" in
*is-enabled*) exit 1 ;;
list-units*) cat /running ;;
esac
END
chmod +x "$root/usr/bin/systemctl"
cp "$SCRIPT" "$root/script"
exec chroot "$root" /bin/bash -eu /script
`

// library defines the shell functions that the tests' scripts share.
const library = `
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8 PATH=/usr/sbin:/usr/bin:/sbin:/bin
deb=/packages/kvd.deb rpm=/packages/kvd.rpm
dpkg() { command dpkg --force-unsafe-io "$@" >>/log 2>&1 || { status=$?; cat /log; return $status; }; }
dpkg-deb -R $deb /small
# older makes /older.deb, the package of an older version.
older() {
	sed -i 's/^Version: .*/Version: 0.0.1-1/' /small/DEBIAN/control
	dpkg-deb -Znone -b /small /older.deb >/dev/null
}
# run UNIT...: from now on they do.
run() { printf '%s loaded active running\n' "$@" >/running; }
# state: all that the package and its scripts leave behind.
state() {
	for path in /etc/kvd /var/lib/kvd /var/backups/kvd; do
		[ ! -e "$path" ] || find "$path" -printf '%p %m %u:%g\n' | LC_ALL=C sort
	done
	getent passwd kvd | cut -d: -f1,5-
	[ ! -d /var/lib/systemd/deb-systemd-helper-enabled ] ||
		find /var/lib/systemd/deb-systemd-helper-enabled -name '*kvd*' | LC_ALL=C sort
	dpkg-query -W -f '${Status}\n' kvd 2>/dev/null || echo 'not known'
}
`

// slim is the deb without its binaries and man pages, which take most of the time to unpack.
var slim = sync.OnceValues(func() (string, error) {
	path := filepath.Join(workdir, "slim.deb")
	out, err := exec.Command("sh", "-euc", `
dpkg-deb -R "$1"/kvd_*_amd64.deb "$2"
echo >"$2/usr/bin/kvd"
echo >"$2/usr/bin/kvctl"
rm -r "$2/usr/share/man"
dpkg-deb -Znone -b "$2" "$3"`, "sh", os.Getenv("KVD_TEST_PACKAGES"), filepath.Join(workdir, "slim"), path).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%w\n%s", err, out)
	}
	return path, nil
})

// runScript runs a script in a root of its own, and returns what it printed. It must not fail.
func runScript(t *testing.T, script string) string {
	t.Helper()
	rpm := findPackage(t, "kvd-*.x86_64.rpm")
	deb := testkit.Value(slim())(t)
	scratch := t.TempDir()
	file := filepath.Join(t.TempDir(), "script")
	testkit.WriteProgram(t, file, library+script)
	ctx, cancel := context.WithTimeout(t.Context(), scriptTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", setup)
	cmd.Env = append(os.Environ(), "SCRATCH="+scratch, "SCRIPT="+file, "DEB="+deb, "RPM="+rpm)
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	return string(out)
}

func wantLines(t *testing.T, out string, lines ...string) {
	t.Helper()
	for _, line := range lines {
		if !regexp.MustCompile(`(?m)^` + line + `$`).MatchString(out) {
			t.Errorf("no line %q in\n%s", line, out)
		}
	}
}

func wantAbsent(t *testing.T, out string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if strings.Contains(out, part) {
			t.Errorf("%q is in\n%s", part, out)
		}
	}
}

// cut defines shell functions that interrupt the maintainer scripts. /cut holds wrappers for the commands that
// those scripts call. After "cut_at N", the Nth command kills the script that called it. After "cut_at 0", each
// command records what has changed on disk so far. save and restore preserve the files that a script changes.
//
// cut_everywhere kills the test's function "call" at each command, runs it again, and compares the output of
// "state" with the result of an uninterrupted run. It skips a command if nothing has changed since the previous
// one, because the outcome would be the same.
const cut = `
mkdir /cut
cat >/cut/timeout <<END
#!/bin/sh
PATH=$PATH
read -r at </cut/at
read -r n </cut/count
n=\$((n + 1))
echo \$n >/cut/count
[ \$at != 0 ] || find /changed /run /tmp -path /changed/cut -prune -o -path /changed/told -prune -o \
	-printf '%p %y %m %U:%G %s %T@ %l\n' | sha256sum >>/cut/changes
[ \$n = \$at ] && kill -9 \$PPID && exit 1
exec "\${0##*/}" "\$@"
END
chmod +x /cut/timeout
for name in systemd-sysusers systemd-tmpfiles journalctl cp mv chown chmod dpkg-statoverride deb-systemd-helper deb-systemd-invoke systemctl find rmdir rm; do
	ln -s timeout /cut/$name
done
cut_at() {
	echo "$1" >/cut/at
	echo 0 >/cut/count
}
saved="etc/kvd var/lib/kvd var/backups/kvd var/lib/systemd/deb-systemd-helper-enabled var/lib/systemd/deb-systemd-helper-masked"
save() { tar -C / -cf /saved.tar --ignore-failed-read $saved etc/passwd etc/group etc/shadow etc/gshadow 2>/dev/null; }
restore() {
	(cd / && rm -rf $saved)
	tar -C / -xpf /saved.tar
}
cut_everywhere() {
	save
	cut_at 0
	PATH=/cut:$PATH call
	state >/want
	cuts=$(awk '$1 != last { print NR } { last = $1 }' /cut/changes)
	for i in $cuts; do
		restore
		cut_at $i
		if PATH=/cut:$PATH call >/dev/null 2>&1; then echo survived $i; fi
		call >/dev/null
		state >/got
		diff /want /got || { echo "cut at $i, it comes to something else"; exit 1; }
	done 2>/dev/null
	echo "cut $(echo "$cuts" | wc -l) times"
}
`

// interruptions returns how often the scripts of a step were killed.
func interruptions(t *testing.T, out string) int {
	t.Helper()
	found := regexp.MustCompile(`(?m)^cut (\d+) times$`).FindStringSubmatch(out)
	if found == nil {
		t.Fatalf("no number of cuts in\n%s", out)
	}
	n, err := strconv.Atoi(found[1])
	if err != nil || n < 1 {
		t.Fatalf("%d cuts (%v) in\n%s", n, err, out)
	}
	return n
}
