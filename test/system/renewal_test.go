package system

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// fastTimer scales the renewal timer for certificates that live about a minute.
const fastTimer = "[Timer]\nOnActiveSec=1s\nOnUnitInactiveSec=3s\nRandomizedDelaySec=0\nAccuracySec=1s\n"

func TestRenewalUnitKeepsTheFilesReadableAndRepeatsAFailedReload(t *testing.T) {
	t.Parallel()
	for _, d := range debians {
		t.Run(d.name, func(t *testing.T) {
			if d.name != debian12.name {
				testkit.Long(t)
			}
			t.Parallel()
			h := d.newHost(t, "renewal")
			h.installAndRun("kvd cluster create --address=127.0.0.1")
			h.write("/etc/kvctl/app.env", "RELOAD_COMMAND=test -e /root/ready && echo reloaded >>/root/reloads\n")
			// As in the Kubernetes guide, the directory is a link.
			h.run("kvctl client-certificate app --role=root --renewable --ttl=1m --dir=/etc/app && ln -s /etc/app /etc/kvctl/app && " +
				"chown -R daemon:adm /etc/app && chmod 640 /etc/app/app.crt && cp -a /etc/app /root/first")
			const renew = "systemctl reset-failed; systemctl start kvd-renew@app"
			h.waitFor("openssl x509 -in /etc/app/app.crt -checkend 28 >/dev/null || echo due", "due")
			h.run(renew)
			h.waitFor("systemctl is-failed kvd-renew-reload@app", "failed")
			h.expect("echo $(diff -q /root/first /etc/app).", "app.crt differ.")
			h.expect("stat -c '%U:%G %a' /etc/app/app.crt", "daemon:adm 640")
			h.expect("setpriv --reuid=daemon --regid=daemon --clear-groups --reset-env kvctl --context=app put a b", "OK")
			h.run("touch /root/ready; " + renew)
			h.awaitReload("app")
			h.expect("cat /root/reloads", "reloaded")

			h.run("cp /etc/app/app.crt /root/last && kvctl cluster revoke app")
			h.expectFailure(1, renew)
			h.expect("cmp /root/last /etc/app/app.crt && systemctl is-failed kvd-renew@app", "failed")
		})
	}
}

func TestEitherPackageReplacesTheOtherAndKeepsTheTimer(t *testing.T) {
	t.Parallel()
	p := fixtures(t)
	const rpm = "rpm -i --nodeps " // Debian's packages are not in rpm's database.
	for kind, c := range map[string]struct{ install, toServer, toClient string }{
		"deb": {"apt-get install -y " + p.clientDeb, "apt-get install -y " + p.deb, "dpkg -P kvd"},
		"rpm": {rpm + p.clientRPM, "rpm -e kvctl && systemctl daemon-reload && " + rpm + p.rpm, "rpm -e kvd && " + rpm + p.clientRPM},
	} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, "client")
			h.run(c.install)
			h.run("! id kvd && ! command -v kvd && ls /usr/share/man/man1/kvctl-client-certificate.1.gz")
			h.run("mkdir /etc/kvctl/app && touch /etc/kvctl/app/app.key && systemctl enable --now kvd-renew@app.timer")
			for _, replace := range []string{c.toServer + " && kvd version", c.toClient + " && ! command -v kvd"} {
				h.run(replace + " && kvctl version && ls /etc/kvctl/app/app.key")
				h.waitFor("systemctl is-active kvd-renew@app.timer", "active")
			}
		})
	}
}

func TestInstallingTheClientPackageKeepsTheMember(t *testing.T) {
	t.Parallel()
	p, h := fixtures(t), newHost(t, "both")
	h.installAndRun("kvd cluster create --address=127.0.0.1")
	h.keepsProcess(func() {
		for _, command := range []string{
			"apt-get install -y " + p.clientDeb, "dpkg -i " + p.clientDeb, "apt-get purge -y kvctl", "dpkg -i " + p.clientDeb,
		} {
			h.expect(command+" && kvd version && kvctl put a b && ls /usr/share/man/man1/kvctl.1.gz", "OK")
		}
	})
	h.run("dpkg -i " + p.deb + " && dpkg -r kvd && kvctl version")
	for _, unit := range []string{"kvd-renew@app.timer", "kvd-renew@app.service", "kvd-renew-reload@app.service"} {
		h.expect("systemctl show -p LoadState "+unit, "LoadState=loaded")
	}
	h.expectNot("dpkg-divert --list; ls /usr/bin/kvctl* /usr/lib/systemd/system/kvd*", ".client")
}

// pythonApplication reads its files only once, as python-etcd3 does, and exits at its first error.
const pythonApplication = `import etcd3, time
client = etcd3.client("10.0.0.3", ca_cert="ca.crt", cert_cert="python.crt", cert_key="python.key", timeout=20)
while True:
    client.get("python/key", serializable=True)
    time.sleep(0.5)
`

// The test follows docs/guides/applications.md, with certificates that live for a minute.
func TestApplicationsOutliveTheirCertificatesAndTheHosts(t *testing.T) {
	testkit.Long(t)
	const lifetime = time.Minute
	p, net := fixtures(t), oracle.NewNetwork(t)
	guide := strings.ReplaceAll(testkit.Read(t, "../../docs/guides/applications.md"), "\n   ", "\n") // Its steps are indented.
	programs := t.TempDir()
	testkit.Output(t, "go", "build", "-buildvcs=false", "-o", filepath.Join(programs, "application"), "./testdata/application")
	debs := debian12.download(t, "patroni", "postgresql", "python3-etcd", "python3-idna", "python3-etcd3")
	client := newHostIn(t, "db1", net.Join("db1", "host0", "10.0.0.11").Name, "--bind-ro="+debs+":/debs", "--bind-ro="+programs+":/programs")
	client.write("/etc/postgresql-common/createcluster.d/none.conf", "create_main_cluster = false\n")
	client.run("apt-get install -y --no-install-recommends /debs/*.deb " + p.clientDeb + " && install /programs/application /usr/bin")
	client.write("/etc/systemd/system/kvd-renew@.timer.d/fast.conf", fastTimer)
	var members []*host
	addMember := func(command string) {
		name := fmt.Sprint("host", len(members)+1)
		h := newHostIn(t, name, net.Join(name, "host0", fmt.Sprint("10.0.0.", len(members)+1)).Name)
		h.installAndRun(command)
		members = append(members, h)
	}
	join := func() {
		addMember(joinCommand.FindString(members[len(members)-1].waitFor("kvctl cluster invite", "kvd1-")))
	}
	addMember("kvd cluster create --auto-compaction-retention=1h")
	join()
	join()

	signer := members[0]
	client.write("/etc/patroni/config.yml", codeBlock(guide, "yaml"))
	client.write("/usr/lib/application.py", pythonApplication)
	client.write("/etc/kvctl/python.env", "RELOAD_COMMAND=systemctl try-restart python\n")
	copyDir := func(name string) {
		client.write("/root/files", signer.run("tar -cz "+name+" | base64"))
		client.run("base64 -d /root/files | tar -xz -C /etc/kvctl")
	}
	_, example, _ := strings.Cut(guide, "\n## Example: Patroni")
	example, _, _ = strings.Cut(example, "\n## ")
	for line := range strings.Lines(strings.ReplaceAll(example, "--renewable", "--renewable --ttl="+lifetime.String())) {
		switch prompt, command, _ := strings.Cut(line, "# "); {
		case strings.HasPrefix(command, "scp "):
			copyDir("patroni")
		case prompt == "host1":
			signer.run(command)
		case prompt == "db1":
			client.run(command)
		}
	}
	for name, command := range map[string]string{"app": "/usr/bin/application", "python": "/usr/bin/python3 /usr/lib/application.py"} {
		signer.run(fmt.Sprintf("kvctl client-certificate %s --role=root --renewable --ttl=%v --dir=%[1]s", name, lifetime))
		copyDir(name)
		client.run(fmt.Sprintf("chown -R daemon: /etc/kvctl/%s && systemctl enable --now kvd-renew@%[1]s.timer && "+
			"systemd-run --unit=%[1]s --uid=daemon --working-directory=/etc/kvctl/%[1]s %s", name, command))
	}
	const sql = "cd /; setpriv --reuid=postgres --regid=postgres --clear-groups psql -XAtc "
	client.waitFor(sql+"'CREATE TABLE lives (n int)'", "CREATE TABLE")

	// From here on, the test only observes the application host.
	passExpiry := func() {
		client.run("cd /etc/kvctl && cp patroni/patroni.crt app/app.crt python/python.crt /tmp")
		for _, name := range []string{"patroni", "app", "python"} {
			client.waitFor("openssl x509 -in /tmp/"+name+".crt -checkend 0 >/dev/null || echo expired", "expired")
			client.run("kvctl --context=" + name + " member list")
		}
	}
	wantService := func() {
		passExpiry()
		client.expect(sql+"'INSERT INTO lives VALUES (1)'", "INSERT 0 1")
		client.expect("systemctl is-active patroni app python | xargs", "active active active")
		client.expectNot("journalctl -u patroni | tr A-Z a-z", "demot")
		client.expectNot("journalctl -u app | grep FAILED", "certificate", "tls:", "deadline exceeded")
		client.run("timeout 20 kvctl --context=app watch app/key | grep -qm1 PUT")
	}
	replace := func(old *host) {
		via := members[len(members)-1]
		old.run("systemctl stop kvd")
		via.waitFor("kvctl member remove "+old.name, "removed from cluster")
		old.powerOff()
		join()
		client.waitFor(fmt.Sprintf("grep -l 10.0.0.%d: /etc/kvctl/*/endpoints | wc -l", len(members)), "3")
	}
	wantService()
	client.expectNot("journalctl -u app", "FAILED")
	signer.expect("journalctl -u kvd | grep common-name=app", "presents its renewed certificate")
	signer.expectNot("journalctl -u kvd | grep common-name=app", "expired")
	signer.run("systemctl stop kvd")
	wantService()
	replace(signer)
	wantService()
	wantService()
	t.Logf("the Go program's failed requests: %s", client.run("journalctl -u app | grep FAILED || echo none"))

	// The applications know only the original hosts, but the renewal outlives them all.
	replace(members[1])
	members[3].waitFor("kvctl cluster authority | grep 'Available signers:.*,' && echo two", "two")
	replace(members[2])
	passExpiry()
}
