package system

import (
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
	step("a company's authority signs the cluster's", func() { one.certifies("10.78.0.2") })
	step("a credential of systemd seals the authority's keys", func() {
		one.seals()
		one.comes("kvctl get greeting", "hello")
		one.says("grep -c sealed /var/lib/kvd/authority/keys", "2")
		one.lacks("cat /var/lib/kvd/authority/keys", "PRIVATE KEY")
	})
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

// seals seals the keys of the cluster's authority as docs/security.md says.
func (h *host) seals() {
	h.t.Helper()
	h.run(`set -e
mkdir -p /etc/systemd/system/kvd.service.d
head -c 32 /dev/urandom | systemd-creds encrypt --name=kvd-authority - /etc/kvd/authority.cred
printf '[Service]\nLoadCredentialEncrypted=kvd-authority:/etc/kvd/authority.cred\n' >/etc/systemd/system/kvd.service.d/authority.conf
systemctl daemon-reload
systemctl restart kvd`)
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
