package system

import "testing"

// The host has no /etc/hosts, and the member's cluster does not exist yet.
func TestMinimalHostDoesNotStall(t *testing.T) {
	t.Parallel()
	h := newHost(t, "minimal")
	h.install()
	h.run(": >/etc/hosts; cp -p /etc/kvd/kvd.toml default.toml")
	h.step("the boot does not wait for a member that waits", func() {
		h.run(`printf 'name = "a"\ninitial-cluster = "a=http://localhost:2380,b=http://127.0.0.1:1"\n' >>/etc/kvd/kvd.toml
			systemctl enable kvd; systemctl stop multi-user.target; systemctl start multi-user.target`)
		h.waitFor("systemctl is-active multi-user.target kvd || true", "active\nactivating")
	})
	h.step("localhost needs no file", func() {
		h.waitFor("ls /var/lib/kvd-rejoin", "service.json") // The member writes this after it has created its data.
		h.run("systemctl stop kvd; rm -r /var/lib/kvd/* /var/lib/kvd-rejoin/service.json")
		h.run("cp -p default.toml /etc/kvd/kvd.toml; systemctl start kvd")
		h.expect("kvctl --endpoints=localhost:2379 put greeting hello", "OK")
	})
}
