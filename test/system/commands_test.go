package system

import (
	"os"
	"regexp"
	"strings"
	"time"

	"kvd/internal/testkit"
)

// joinCommand is the line that "kvd cluster create" and "kvctl cluster invite" print for the next host.
// The previous release prints the second form.
var joinCommand = regexp.MustCompile(`echo kvd1-\S+ \| kvd cluster join -|kvd cluster join kvd1-\S+`)

// signingLine is what signs the request of "kvctl cluster certify".
var signingLine = regexp.MustCompile(`openssl x509 -req .*`)

// wipe makes a host one that has never had kvd.
func (h *host) wipe() {
	h.t.Helper()
	h.run("systemctl stop kvd; touch /etc/kvd/purge-data && apt-get purge -y kvd && rm -rf /etc/kvd /etc/systemd/system/kvd.service.d && systemctl daemon-reload")
	h.expectNot("ls -A /var/lib/kvd || true", "member", "tls", "authority")
}

// installAndRun installs kvd and runs the one command that makes the host a member, without any interactive
// input.
func (h *host) installAndRun(command string, parts ...string) string {
	h.t.Helper()
	p := fixtures(h.t)
	return h.expect("cp "+p.deb+" kvd.deb && apt install -y ./kvd.deb && { "+command+"\n} </dev/null", parts...)
}

// threeCommands makes a cluster of three hosts that have nothing of kvd, as the README says.
// All are powered off and on, and one is replaced by another one.
func threeCommands(one, two, three *host) {
	all := hostGroup{one, two, three}
	secrets := map[*host]string{} // the operator's password store
	all.step("three commands make a cluster", func() {
		begun := time.Now()
		next := joinCommand.FindString(one.installAndRun("kvd cluster create --auto-compaction-retention=1h"))
		two.installAndRun(next)
		three.installAndRun(next, "The cluster has 3 members, TLS, authentication on; it tolerates 1 failure.")
		one.t.Logf("the three commands took %v", time.Since(begun).Round(time.Second))
		one.expect("kvctl put greeting hello", "OK")
		for _, h := range all {
			h.expect("kvctl get greeting", "hello")
			h.expect("kvctl auth status", "Authentication Status: true")
			h.expect("kvctl member list", ", kvd1, https://", ", kvd2, https://", ", kvd3, https://")
			h.expectNot("kvctl member list", ", true")
			h.expect("systemctl is-enabled kvd", "enabled")
			h.expect("grep ^auto-compaction /etc/kvd/kvd.toml.d/cluster.toml", `auto-compaction-retention = "1h"`)
			h.waitFor(`test -z "$(find /var/lib/kvd /run/kvd -not -user kvd 2>&1)" && echo none`, "none")
			if out, status := h.try("curl -sk https://10.78.0.1:2379/version"); status == 0 {
				h.t.Errorf("without a certificate it answers %s", out)
			}
		}
	})
	all.step("the daily snapshot needs no password", func() {
		two.run("systemctl start kvd-backup")
		two.waitFor("journalctl -u kvd-backup", "is verified")
	})
	all.step("a second cluster on the same host needs no file beforehand, and is taken back", func() {
		const second = " --config-file=/etc/kvd/second.toml"
		two.expect("kvd cluster create --client-port=2479 --peer-port=2480"+second, "The cluster has 1 member")
		two.expect("systemctl is-active kvd@second", "active")
		two.expect("kvd cluster reset --yes"+second, "This host is no longer in a cluster.")
		two.expect("systemctl is-active kvd@second || true", "inactive")
		two.expect("kvctl get greeting", "hello")
	})
	all.step("a systemd credential seals the CA keys", func() {
		for _, h := range all {
			secrets[h] = h.sealKeys()
			h.waitFor("kvctl get greeting", "hello")
		}
		one.run("kvctl cluster rotate")
		one.waitFor("grep -c sealed /var/lib/kvd/authority/keys", "2")
		for _, h := range all {
			h.expectNot("cat /var/lib/kvd/authority/keys", "PRIVATE KEY")
		}
	})
	all.step("an external CA signs the cluster's CA", func() { one.certify("10.78.0.2") })
	all.step("the cluster comes back after all hosts were without power", func() {
		for _, h := range all {
			h.powerOff()
		}
		for _, h := range all {
			h.powerOn()
		}
		for _, h := range all {
			h.awaitBoot()
			h.waitFor("kvctl get greeting", "hello")
		}
	})
	all.step("a fourth host takes the place of one, and is rebooted while it joins", func() { three.joinAgain(one) })
	all.step("a copy of sealed keys opens on another host with the secret of the first", func() { two.copySealedKeys(one, secrets[one]) })
}

// joinAgain takes the host out of its cluster, and has it join under another name. It loses its power between
// the command and the member's first start.
func (h *host) joinAgain(other *host) {
	h.t.Helper()
	id := other.run("kvctl member list | grep " + h.name + " | cut -d, -f1")
	other.waitFor("kvctl member remove "+id, "removed from cluster") // refused until the members have been connected for a while
	h.waitFor("systemctl is-active -q kvd || echo ended", "ended")
	h.expect("kvd cluster reset --yes", "This host is no longer in a cluster.")
	h.expect("systemctl is-enabled kvd || true", "disabled")
	h.run("mv /var/lib/kvd /var/lib/kvd.old") // the command makes it, as root
	h.write("/root/token", other.run("kvctl cluster invite"))
	const join = "kvd cluster join --token-file=/root/token --name=kvd4"
	h.expect(join+" --no-start", "Start the member now")
	h.powerOff()
	h.boot()
	h.expect(`test -z "$(find /var/lib/kvd -not -user kvd 2>&1)" && echo none`, "none")
	h.expect(join, "This host is a member of the cluster, and votes.")
	h.expect("kvctl get greeting", "hello")
	other.expect("kvctl member list", ", kvd1, https://", ", kvd2, https://", ", kvd4, https://")
	other.expectNot("kvctl member list", h.name, ", true")
}

// secretFile is where the commands that seal the keys leave the secret.
const secretFile = "/dev/shm/authority.secret"

// sealingRecipe returns the commands of docs/guides/built-in-ca.md that seal the keys, and what their comments say to
// write in the editor.
func (h *host) sealingRecipe() (commands []string, edited string) {
	h.t.Helper()
	text := testkit.Value(os.ReadFile("../../docs/guides/built-in-ca.md"))(h.t)
	_, section, _ := strings.Cut(string(text), "## Encrypt the CA keys at rest\n")
	parts := strings.Split(section, "```\n")
	if len(parts) < 3 {
		h.t.Fatal("docs/guides/built-in-ca.md has no commands that seal the keys")
	}
	for line := range strings.Lines(parts[1]) {
		command, comment, _ := strings.Cut(line, "# ")
		if command = strings.TrimSpace(command); command != "" {
			commands = append(commands, command)
		}
		edited += comment
	}
	return commands, edited
}

// sealKeys runs the commands that seal the CA keys, and returns the secret in base64.
func (h *host) sealKeys() string {
	h.t.Helper()
	commands, edited := h.sealingRecipe()
	h.write("/root/edited", edited)
	h.write("/root/editor", `for file; do :; done; cat /root/edited >"$file"`) // the file is the last argument
	for _, command := range commands {
		h.runOnTerminal("export SYSTEMD_EDITOR='sh /root/editor'; " + command)
	}
	return h.run("base64 " + secretFile + " && rm " + secretFile)
}

// copySealedKeys puts a copy of the only signer's sealed keys on this host when that one is lost, as
// docs/guides/built-in-ca.md says.
func (h *host) copySealedKeys(lost *host, secret string) {
	h.t.Helper()
	lost.run("kvctl cluster authority --signers=one")
	h.waitFor("test -e /var/lib/kvd/authority/keys || echo deleted", "deleted")
	h.write("/root/copy", lost.run("tar -C /var/lib/kvd -cz authority | base64"))
	lost.run("systemctl stop kvd")
	h.run("base64 -d /root/copy | tar -C /var/lib/kvd -xz && chown -R kvd: /var/lib/kvd/authority && systemctl restart kvd")
	h.waitFor("journalctl -u kvd", "this member cannot unseal the CA keys", "sealed with a different secret")
	h.waitFor("kvctl get greeting", "hello")

	h.run("echo " + secret + " | base64 -d >" + secretFile)
	commands, _ := h.sealingRecipe()
	for _, command := range commands {
		if strings.HasPrefix(command, "systemd-creds encrypt") {
			h.runOnTerminal(command)
		}
	}
	h.run("rm " + secretFile + " && systemctl restart kvd")
	h.waitFor("kvctl client-certificate moved --role=root --dir=moved", "moved.crt")
	h.waitFor("curl -sS --cacert moved/ca.crt --cert moved/moved.crt --key moved/moved.key https://10.78.0.3:2379/version", "etcdserver")
	h.expectNot("cat /var/lib/kvd/authority/keys", "PRIVATE KEY")
}

// certify signs the cluster's CA with an OpenSSL CA, using the command that kvctl prints. curl, which trusts
// only that parent CA, must then accept the member at the address.
func (h *host) certify(address string) {
	h.t.Helper()
	h.run(`openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30 -subj '/O=Example/CN=Example Corp' -keyout company.key -out company.crt`)
	said := h.expect("kvctl cluster certify --ca-cert=company.crt", "run this command again")
	line := signingLine.FindString(said)
	h.run(strings.Replace(line, "KEY", "company.key", 1))
	h.expect("kvctl cluster certify --ca-cert=company.crt", `Clients that trust "Example Corp" now accept the members`)
	h.run("kvctl client-certificate curl --role=root --dir=curl")
	h.waitFor("curl -sS --cacert company.crt --cert curl/curl.crt --key curl/curl.key https://"+address+":2379/version", "etcdserver")
}
