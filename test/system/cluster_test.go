package system

import (
	"fmt"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// memberConfig is what an administrator adds to a member's configuration. $N is
// its number.
const memberConfig = `
name = "kvd$N"
initial-cluster = "kvd1=https://kvd1:2380,kvd2=https://kvd2:2380,kvd3=https://kvd3:2380"
listen-client-urls = "https://10.78.0.$N:2379,http://127.0.0.1:2379"
advertise-client-urls = "https://kvd$N:2379"
listen-peer-urls = "https://10.78.0.$N:2380"
initial-advertise-peer-urls = "https://kvd$N:2380"
cert-file = "credential:tls.crt"
key-file = "credential:tls.key"
peer-cert-file = "credential:tls.crt"
peer-key-file = "credential:tls.key"
peer-trusted-ca-file = "credential:tls.crt"
peer-client-cert-auth = true
`

const credentials = `[Service]
LoadCredential=tls.crt:/etc/kvd/tls/tls.crt
LoadCredential=tls.key:/etc/kvd/tls/tls.key
`

const makeKeys = `mkdir -p -m 0700 /etc/kvd/tls && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3 \
	-subj /CN=kvd -addext 'subjectAltName=DNS:kvd1,DNS:kvd2,DNS:kvd3,IP:10.78.0.1,IP:10.78.0.2,IP:10.78.0.3' \
	-keyout /etc/kvd/tls/tls.key -out /etc/kvd/tls/tls.crt`

// on is how a client that is no member reaches members.
func on(hosts ...string) string {
	urls := make([]string, 0, len(hosts))
	for _, h := range hosts {
		urls = append(urls, "https://"+h+":2379")
	}
	return strings.Join(urls, ",") + " --cacert=/etc/kvd/tls/tls.crt"
}

// Three hosts on a bridge are upgraded one at a time while a client writes, and one is powered off and on.
// Then they are wiped, and form a plaintext cluster that adopts the built-in CA. Finally, three commands form
// a new cluster from them.
func TestClusterOfHostsSurvivesUpgradeAndReconfiguration(t *testing.T) {
	t.Parallel()
	p, net := fixtures(t), oracle.NewNetwork(t)
	hosts := make(hostGroup, 3)
	for i := range hosts {
		name, address := fmt.Sprintf("kvd%d", i+1), fmt.Sprintf("10.78.0.%d", i+1)
		hosts[i] = newHostIn(t, name, net.Join(name, "host0", address).Name)
	}
	one, two, three := hosts[0], hosts[1], hosts[2]
	one.run("mkdir -p /etc/kvd && " + makeKeys)
	crt, key := one.run("cat /etc/kvd/tls/tls.crt"), one.run("cat /etc/kvd/tls/tls.key")
	for i, h := range hosts {
		h.run("apt-get install -y " + p.previousDeb)
		h.write("/etc/kvd/tls/tls.crt", crt+"\n")
		h.write("/etc/kvd/tls/tls.key", key+"\n")
		h.run("chmod 0600 /etc/kvd/tls/tls.key")
		h.write("/etc/systemd/system/kvd.service.d/tls.conf", credentials)
		h.write("/root/more.toml", strings.ReplaceAll(memberConfig, "$N", fmt.Sprint(i+1)))
		h.run("cat /root/more.toml >>/etc/kvd/kvd.toml && kvd config check; systemctl daemon-reload && systemctl enable kvd && systemctl start --no-block kvd")
		if i == 0 {
			h.waitFor("systemctl status kvd", "Active: activating (start)", `Status: "waiting for a leader"`)
			h.waitFor("journalctl -u kvd --catalog MESSAGE_ID=6e9a3b0c51f14c0e9d2d1f7f0a5b7c0f", "waiting for the cluster to accept this member", "Start the other members.")
		}
	}
	for _, h := range hosts {
		h.waitFor("systemctl status kvd", "Active: active (running)", "3 of 3 members up")
	}
	stop := one.writer(on("kvd1", "kvd2"))
	one.run("systemd-run --unit=watcher kvctl --endpoints=" + on("kvd2", "kvd1") + " watch mark")

	hosts.step("leadership moves before a leader that is upgraded stops", func() {
		for i, h := range []*host{three, two, one} {
			h.becomeLeader(on("kvd1", "kvd2", "kvd3"))
			h.run("apt-get install -y " + p.deb)
			h.waitForVersion(p.deb)
			h.waitFor("systemctl status kvd", "Active: active (running)", `Status: "follower of kvd`, "3 of 3 members up", " in use, revision ")
			h.expect("journalctl -u kvd", "transferred leadership")
			one.expect(fmt.Sprintf("kvctl --endpoints=%s put mark %d", on("kvd1", "kvd2", "kvd3"), i), "OK")
		}
		one.waitFor("journalctl -u watcher -o cat", "mark\n0\n", "mark\n1\n", "mark\n2")
	})
	hosts.step("a host that is powered off is missed, and rejoins automatically", func() {
		three.becomeLeader(on("kvd1", "kvd2", "kvd3"))
		id := one.run("kvctl member list | grep kvd3 | cut -d, -f1")
		three.powerOff()
		one.waitFor("systemctl status kvd", "2 of 3 members up", ", term ")
		one.waitFor("journalctl -u kvd PEER="+id, "peer became inactive")
		one.acknowledgedBeyond(one.acknowledged())
		one.expect("kvctl --endpoints="+on("kvd1", "kvd2")+" put while away", "OK")
		three.boot()
		three.waitFor("systemctl status kvd", "Active: active (running)", `Status: "follower of kvd`, "3 of 3 members up")
		one.waitFor("systemctl status kvd", "3 of 3 members up")
		three.expect("kvctl get while", "away")
	})
	hosts.step("a member is replaced as the catalogue says", func() {
		before := two.run("kvctl member list | grep kvd2 | cut -d, -f1")
		two.run("systemctl stop kvd")
		two.expect("kvd member rejoin --dry-run --cacert=/etc/kvd/tls/tls.crt", before)
		two.run("kvd member rejoin --yes --cacert=/etc/kvd/tls/tls.crt")
		two.run("systemctl start kvd")
		// The member is a learner, which serves no clients, until it has the data.
		two.waitFor("systemctl status kvd", "Active: active (running)", `Status: "follower of kvd`, "3 of 3 members up")
		two.waitFor("kvctl get while", "away")
		two.expect("ls -d /var/lib/kvd/member.bad-*", "/var/lib/kvd/member.bad-")
		two.expectNot("kvctl member list", before)
		// The note of the rejoining, kvd-rejoin.json, may go while find looks.
		two.waitFor(`test -z "$(find /var/lib/kvd -not -user kvd 2>&1)" && echo none`, "none")
	})
	t.Logf("%d writes acknowledged", stop())
	one.expect("kvctl --endpoints="+on("kvd1", "kvd2", "kvd3")+" endpoint health", "kvd1:2379 is healthy", "kvd2:2379 is healthy", "kvd3:2379 is healthy")
	one.run("systemctl stop watcher")
	for _, h := range hosts {
		h.wipe()
	}
	adoptBuiltInCA(one, two, three)
	threeCommands(one, two, three)
}

// becomeLeader has the member of the host lead. On a busy machine another may be elected meanwhile.
func (h *host) becomeLeader(endpoints string) {
	h.t.Helper()
	h.waitFor("kvctl move-leader $(kvctl member list | grep "+h.name+" | cut -d, -f1) --endpoints="+endpoints+"; systemctl status kvd",
		`Status: "leader, term `)
}

func TestRootPasswordComesFromACredential(t *testing.T) {
	t.Parallel()
	const password = "correct-horse"
	h := newHost(t, "password")
	h.write("/etc/kvd/root-password", password+"\r\n")
	h.run("chmod 0600 /etc/kvd/root-password")
	_, dropIn, _ := strings.Cut(testkit.Read(t, "../../docs/guides/authentication.md"), "```ini\n")
	dropIn, _, _ = strings.Cut(dropIn, "```")
	h.write(serviceDropIn, dropIn)
	h.serve()
	checkLogin := func() {
		h.expect("kvctl --endpoints=127.0.0.1:2379 get key || true", "user name is empty")
		h.expect("kvctl --endpoints=127.0.0.1:2379 --user=root:"+password+" put key value", "OK")
	}
	checkLogin()
	h.waitFor("journalctl -u kvd -o cat", "has the password from initial-root-password-file")
	h.run("kvctl support -o /root/bundle.tar.gz")
	h.expectNot("tar -xzOf /root/bundle.tar.gz && journalctl -u kvd -o verbose", password)

	h.run("rm /etc/kvd/root-password " + serviceDropIn + "; systemctl daemon-reload; systemctl restart kvd")
	checkLogin()
}
