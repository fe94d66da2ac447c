package system

import (
	"fmt"
	"strings"
)

// plainConfig is what an administrator adds to the configuration of a manually configured member. $N is the
// member's number.
const plainConfig = `
name = "kvd$N"
initial-cluster = "kvd1=http://10.78.0.1:2380,kvd2=http://10.78.0.2:2380,kvd3=http://10.78.0.3:2380"
listen-peer-urls = "http://10.78.0.$N:2380"
initial-advertise-peer-urls = "http://10.78.0.$N:2380"
listen-client-urls = "http://10.78.0.$N:2379"
advertise-client-urls = "http://10.78.0.$N:2379"
allow-insecure-listen = true
`

// adoptBuiltInCA configures a plaintext cluster of three hosts manually, and moves it to the built-in CA, as
// docs/guides/tls.md describes. Each command restarts the member on its host while a client writes.
func adoptBuiltInCA(one, two, three *host) {
	all := hostGroup{one, two, three}
	all.step("a manually configured cluster adopts the built-in CA while it serves", func() {
		p := fixtures(one.t)
		for i, h := range all {
			h.run("apt-get install -y " + p.deb)
			h.write("/root/more.toml", strings.ReplaceAll(plainConfig, "$N", fmt.Sprint(i+1)))
			h.run("cat /root/more.toml >>/etc/kvd/kvd.toml && systemctl enable kvd && systemctl start --no-block kvd")
		}
		for _, h := range all {
			h.waitFor("systemctl status kvd", "Active: active (running)", "3 of 3 members up")
		}
		one.run(`set -e
kvctl put greeting hello
kvctl user add root:secret; kvctl user grant-role root root
kvctl role add app; kvctl role grant-permission app readwrite --prefix app/
kvctl user add app:secret; kvctl user grant-role app app
kvctl auth enable`)
		const program = "kvctl --user=app:secret --endpoints=http://10.78.0.1:2379,http://10.78.0.2:2379,http://10.78.0.3:2379 "
		one.waitFor(program+"put app/0 before", "OK")

		next := joinCommand.FindString(one.expect("kvd cluster create --yes", "This host now holds the cluster's CA")) + " --yes"
		one.waitFor(program+"put app/1 created", "OK")
		three.run("systemctl stop kvd")
		if out, status := two.try(next); status != 1 || !strings.Contains(out, "member kvd3 at http://10.78.0.3:2380 is unreachable, and the local member must be restarted") {
			two.t.Fatalf("while another member is down, joining ends with %d:\n%s", status, out)
		}
		two.expectNot("grep -r ^peer-cert-file /etc/kvd", "peer-cert-file")
		three.run("systemctl start kvd")
		for i, h := range []*host{two, three} {
			h.expect(next, "This member has taken the cluster's certificates.")
			one.waitFor(fmt.Sprintf("%sput app/%d joined", program, i+2), "OK")
		}

		one.waitFor("kvctl member list | grep -c ', https://[^,]*:2380,'", "3")
		for _, h := range all {
			h.waitFor("curl -s http://"+h.name+":2380/version", "this peer port requires TLS")
			h.waitFor("systemctl status kvd", "Active: active (running)", "3 of 3 members up")
			h.waitFor("kvctl get greeting", "hello")
			h.waitFor("kvctl auth status", "Authentication Status: true")
			h.waitFor("kvctl --user=app:secret --endpoints=http://"+h.name+":2379 get --prefix app/", "before", "created", "app/2", "app/3")
		}
		one.t.Log(one.run("kvctl cluster certificates"))
		for _, h := range all {
			h.wipe()
		}
	})
}
