package system

import (
	"os"
	"regexp"
	"strings"
	"time"
)

// joinCommand is the line that "kvd cluster create" and "kvctl cluster invite" print for the next host.
var joinCommand = regexp.MustCompile(`kvd cluster join kvd1-\S+`)

// signingLine is what signs the request of "kvctl cluster certify".
var signingLine = regexp.MustCompile(`openssl x509 -req .*`)

// wipe makes a host one that has never had kvd.
func (h *host) wipe() {
	h.t.Helper()
	h.run("systemctl stop kvd; touch /etc/kvd/purge-data && apt-get purge -y kvd && rm -rf /etc/kvd /etc/systemd/system/kvd.service.d && systemctl daemon-reload")
	h.lacks("ls -A /var/lib/kvd || true", "member", "tls", "authority")
}

// sets installs kvd and runs the one command that makes the host a member. Nobody answers a question.
func (h *host) sets(command string, parts ...string) string {
	h.t.Helper()
	_, p := need(h.t)
	return h.says("cp "+p.deb+" kvd.deb && apt install -y ./kvd.deb && "+command+" </dev/null", parts...)
}

// threeCommands makes a cluster of three hosts that have nothing of kvd, as the README says.
// All are powered off and on, and one is replaced by another one.
func threeCommands(one, two, three *host) {
	all := []*host{one, two, three}
	secrets := map[*host]string{} // the operator's password store
	step := func(claim string, do func()) {
		one.step(claim, func() {
			two.t, three.t = one.t, one.t
			do()
		})
	}
	step("three commands make a cluster", func() {
		begun := time.Now()
		next := joinCommand.FindString(one.sets("kvd cluster create --auto-compaction-retention=1h"))
		two.sets(next)
		three.sets(next, "The cluster has 3 members, TLS, users on; 1 may fail.")
		one.t.Logf("the three commands took %v", time.Since(begun).Round(time.Second))
		one.says("kvctl put greeting hello", "OK")
		for _, h := range all {
			h.says("kvctl get greeting", "hello")
			h.says("kvctl auth status", "Authentication Status: true")
			h.says("kvctl member list", ", kvd1, https://", ", kvd2, https://", ", kvd3, https://")
			h.lacks("kvctl member list", ", true")
			h.says("systemctl is-enabled kvd", "enabled")
			h.says("grep ^auto-compaction /etc/kvd/kvd.toml", `auto-compaction-retention = "1h"`)
			h.comes(`test -z "$(find /var/lib/kvd /run/kvd -not -user kvd 2>&1)" && echo none`, "none")
			if out, status := h.try("curl -sk https://10.78.0.1:2379/version"); status == 0 {
				h.t.Errorf("without a certificate it answers %s", out)
			}
		}
	})
	step("the daily snapshot needs no password", func() {
		two.run("systemctl start kvd-backup")
		two.comes("journalctl -u kvd-backup", "is verified")
	})
	step("a second cluster on the same host needs no file beforehand, and is taken back", func() {
		const second = " --config-file=/etc/kvd/second.toml"
		two.says("kvd cluster create --client-port=2479 --peer-port=2480"+second, "The cluster has 1 member")
		two.says("systemctl is-active kvd@second", "active")
		two.says("kvd cluster reset --yes"+second, "This host is in no cluster.")
		two.says("systemctl is-active kvd@second || true", "inactive")
		two.says("kvctl get greeting", "hello")
	})
	step("a credential of systemd seals the authority's keys", func() {
		for _, h := range all {
			secrets[h] = h.seals()
			h.comes("kvctl get greeting", "hello")
		}
		one.run("kvctl cluster rotate")
		one.comes("grep -c sealed /var/lib/kvd/authority/keys", "2")
		for _, h := range all {
			h.lacks("cat /var/lib/kvd/authority/keys", "PRIVATE KEY")
		}
	})
	step("a company's authority signs the cluster's", func() { one.certifies("10.78.0.2") })
	step("the cluster comes back after all hosts were without power", func() {
		for _, h := range all {
			h.cut()
		}
		for _, h := range all {
			h.powerOn()
		}
		for _, h := range all {
			h.awaitBoot()
			h.comes("kvctl get greeting", "hello")
		}
	})
	step("a fourth host takes the place of one, and is rebooted while it joins", func() { three.joinsAnew(one) })
	step("a copy of sealed keys opens on another host with the secret of the first", func() { two.takesSealedKeys(one, secrets[one]) })
}

// joinsAnew takes the host out of its cluster, and has it join under another name. It loses its power between
// the command and the member's first start.
func (h *host) joinsAnew(other *host) {
	h.t.Helper()
	id := other.run("kvctl member list | grep " + h.name + " | cut -d, -f1")
	other.comes("kvctl member remove "+id, "removed from cluster") // refused until the members have been connected for a while
	h.comes("systemctl is-active -q kvd || echo ended", "ended")
	h.says("kvd cluster reset --yes", "This host is in no cluster.")
	h.says("systemctl is-enabled kvd || true", "disabled")
	h.run("mv /var/lib/kvd /var/lib/kvd.old") // the command makes it, as root
	h.write("/root/token", other.run("kvctl cluster invite"))
	const join = "kvd cluster join --token-file=/root/token --name=kvd4"
	h.says(join+" --no-start", "Start the member now")
	h.cut()
	h.boot()
	h.says(`test -z "$(find /var/lib/kvd -not -user kvd 2>&1)" && echo none`, "none")
	h.says(join, "This host is a member of the cluster, and votes.")
	h.says("kvctl get greeting", "hello")
	other.says("kvctl member list", ", kvd1, https://", ", kvd2, https://", ", kvd4, https://")
	other.lacks("kvctl member list", h.name, ", true")
}

// secretFile is where the commands that seal the keys leave the secret.
const secretFile = "/dev/shm/authority.secret"

// sealingRecipe returns the commands of docs/security.md that seal the keys, and what their comments say to
// write in the editor.
func (h *host) sealingRecipe() (commands []string, edited string) {
	h.t.Helper()
	text, err := os.ReadFile("../../docs/security.md")
	if err != nil {
		h.t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(text), "### Seal the keys\n")
	parts := strings.Split(section, "```\n")
	if len(parts) < 3 {
		h.t.Fatal("docs/security.md has no commands that seal the keys")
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

// seals types the commands that seal the keys of the cluster's authority, and returns the secret in base64.
func (h *host) seals() string {
	h.t.Helper()
	commands, edited := h.sealingRecipe()
	h.write("/root/edited", edited)
	h.write("/root/editor", `for file; do :; done; cat /root/edited >"$file"`) // the file is the last argument
	for _, command := range commands {
		h.types("export SYSTEMD_EDITOR='sh /root/editor'; " + command)
	}
	return h.run("base64 " + secretFile + " && rm " + secretFile)
}

// takesSealedKeys puts a copy of the only signer's sealed keys on this host when that one is lost, as
// docs/security.md says.
func (h *host) takesSealedKeys(lost *host, secret string) {
	h.t.Helper()
	lost.run("kvctl cluster authority --signers=one")
	h.comes("test -e /var/lib/kvd/authority/keys || echo deleted", "deleted")
	h.write("/root/copy", lost.run("tar -C /var/lib/kvd -cz authority | base64"))
	lost.run("systemctl stop kvd")
	h.run("base64 -d /root/copy | tar -C /var/lib/kvd -xz && chown -R kvd: /var/lib/kvd/authority && systemctl restart kvd")
	h.comes("journalctl -u kvd", "this member serves without the cluster's authority", "sealed with another secret")
	h.comes("kvctl get greeting", "hello")

	h.run("echo " + secret + " | base64 -d >" + secretFile)
	commands, _ := h.sealingRecipe()
	for _, command := range commands {
		if strings.HasPrefix(command, "systemd-creds encrypt") {
			h.types(command)
		}
	}
	h.run("rm " + secretFile + " && systemctl restart kvd")
	h.comes("kvctl client-certificate moved --role=root --dir=moved", "moved.crt")
	h.comes("curl -sS --cacert moved/ca.crt --cert moved/moved.crt --key moved/moved.key https://10.78.0.3:2379/version", "etcdserver")
	h.lacks("cat /var/lib/kvd/authority/keys", "PRIVATE KEY")
}

// certifies has an authority of openssl sign the cluster's by the line that kvctl prints. curl, which trusts
// that authority alone, believes the member at an address then.
func (h *host) certifies(address string) {
	h.t.Helper()
	h.run(`openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30 -subj '/O=Example/CN=Example Corp' -keyout company.key -out company.crt`)
	said := h.says("kvctl cluster certify --ca-cert=company.crt", "run this command again")
	line := signingLine.FindString(said)
	h.run(strings.Replace(line, "KEY", "company.key", 1))
	h.says("kvctl cluster certify --ca-cert=company.crt", `Programs that trust "Example Corp" believe the members`)
	h.run("kvctl client-certificate curl --role=root --dir=curl")
	h.comes("curl -sS --cacert company.crt --cert curl/curl.crt --key curl/curl.key https://"+address+":2379/version", "etcdserver")
}
