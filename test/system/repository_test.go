package system

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

const (
	withRepository = "<!-- tested on a booted host with a repository -->"
	withDNF        = "<!-- tested with dnf -->"
	published      = "https://packages.example.org/kvd" // where the document has its repository
	signer         = "Packages <packages@example.org>"
)

// repository is one that "make repository" writes, where hosts see it.
type repository struct {
	t    *testing.T
	dir  string
	home string // of GPG, with a key and key.asc, a file with the same key
	path string // with which make runs
}

func newRepository(t *testing.T) *repository {
	t.Helper()
	testkit.Need(t, "apt-utils, createrepo-c, gpg, rpm", "apt-ftparchive", "createrepo_c", "gpg", "rpmsign")
	p := fixtures(t)
	home, err := os.MkdirTemp("", "kvd-gpg-") //nolint:usetesting // a socket in it needs a short path
	testkit.Must(t, err)
	r := &repository{t: t, dir: filepath.Join(p.dir, "repository"), home: home, path: os.Getenv("PATH")}
	t.Cleanup(func() {
		r.sh(`GNUPGHOME=$1 gpgconf --kill all; rm -rf "$1"`, home) // the agent removes its sockets meanwhile
	})
	r.sh(`export GNUPGHOME="$1"
		gpg --batch --quiet --passphrase '' --quick-generate-key "$2" ed25519 sign never
		gpg --armor --export-secret-keys >"$1/key.asc"`, home, signer)
	return r
}

// sh runs a script on this machine, which must succeed.
func (r *repository) sh(script string, args ...string) string {
	r.t.Helper()
	out, err := exec.Command("sh", append([]string{"-euc", script, "sh"}, args...)...).CombinedOutput()
	if err != nil {
		r.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// make runs "make repository" with the packages of a directory.
func (r *repository) make(packages, key string) (string, error) {
	cmd := exec.CommandContext(r.t.Context(), "make", "-C", "../..", "repository", "REPOSITORY="+r.dir, "KEY="+key,
		"DIST="+filepath.Join(os.Getenv("KVD_TEST_PACKAGES"), packages))
	cmd.Env = append(os.Environ(), "PATH="+r.path, "GNUPGHOME="+r.home)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func (r *repository) add(packages, key string) {
	r.t.Helper()
	if out, err := r.make(packages, key); err != nil {
		r.t.Fatalf("%v\n%s", err, out)
	}
}

// files are those of the repository, with sums of their contents.
func (r *repository) files() string {
	r.t.Helper()
	return r.sh(`cd "$1" && find . -type f -exec sha256sum {} + | sort -k2`, r.dir)
}

// TestHostsInstallFromARepository follows the document with apt and with dnf.
func TestHostsInstallFromARepository(t *testing.T) {
	t.Parallel()
	r := newRepository(t)
	for key, said := range map[string]string{"": "KEY= is missing", "nobody@example.org": "no secret key"} {
		if out, err := r.make("previous", key); err == nil || !strings.Contains(out, said) {
			t.Errorf("with KEY=%s: %v\n%s", key, err, out)
		}
		if _, err := os.Stat(r.dir); err == nil {
			t.Errorf("with KEY=%s something is written", key)
		}
	}
	r.add("previous", signer)
	r.interrupted()
	r.add("system", filepath.Join(r.home, "key.asc"))

	t.Run("apt", func(t *testing.T) {
		testkit.Long(t)
		h := newHost(t, "apt")
		h.run("rm /etc/apt/sources.list") // there is no network
		h.write("/root/block", strings.ReplaceAll(blocks(t, withRepository)[0], published, "file:///packages/repository"))
		h.run("sh -e /root/block </dev/null")
		p := fixtures(t)
		h.expect("kvd version", "kvd Version: "+versionOf(p.deb)+"\n")
		h.run("apt-get install -y --allow-downgrades kvd=$(dpkg-deb -f " + p.previousDeb + " Version)")
		h.expect("kvd version", "kvd Version: "+versionOf(p.previousDeb)+"\n")
		r.sh(`sed -i 's/^Origin: kvd/Origin: another/' "$1/deb/InRelease"`, r.dir)
		h.expect("apt-get update 2>&1 || true", "BADSIG")
	})
	t.Run("dnf", func(t *testing.T) { r.dnf(t) })
}

// interrupted kills a run late: the repository stays as it was.
func (r *repository) interrupted() {
	r.t.Helper()
	before, cuts := r.files(), r.t.TempDir()
	r.sh(`printf '#!/bin/sh\nkill -KILL $PPID\n' >"$1/createrepo_c"; chmod +x "$1/createrepo_c"`, cuts)
	path := r.path
	r.path = cuts + ":" + path
	if out, err := r.make("system", signer); err == nil {
		r.t.Errorf("it succeeds without its end:\n%s", out)
	}
	r.path = path
	if after := r.files(); after != before {
		r.t.Errorf("an interrupted run has made of\n%s\nthis:\n%s", before, after)
	}
}

// dnf installs into a directory, with an empty package in the place of what kvd
// depends on.
func (r *repository) dnf(t *testing.T) {
	testkit.Need(t, "dnf", "dnf")
	root := t.TempDir()
	block := strings.NewReplacer(
		published, "file://"+r.dir,
		"/etc/yum.repos.d", root+"/etc/yum.repos.d",
		"dnf install", "dnf --installroot="+root+" --releasever=1 --setopt=reposdir="+root+"/etc/yum.repos.d --setopt=tsflags=noscripts install",
	).Replace(blocks(t, withDNF)[0])
	out := r.sh(`mkdir -p "$1/etc/yum.repos.d" "$1/base"
cat >"$1/base.spec" <<'END'
Name: base
Version: 1
Release: 1
Summary: What kvd depends on
License: none
BuildArch: noarch
Provides: systemd coreutils findutils /bin/sh
%description
None.
%files
END
rpmbuild --quiet -bb --define "_topdir $1/base" --define "_rpmdir $1/base" "$1/base.spec"
createrepo_c --quiet "$1/base/noarch"
printf '[base]\nname=base\nbaseurl=file://%s/base/noarch\ngpgcheck=0\n' "$1" >"$1/etc/yum.repos.d/base.repo"
`+block+`
rpm --root="$1" -q kvd`, root)
	if !strings.Contains(out, "Importing GPG key") || strings.Contains(out, "kvd-0.") {
		t.Errorf("it is not the newest, or its signature was not looked at:\n%s", out)
	}
}
