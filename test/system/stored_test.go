package system

import (
	"testing"

	"kvd/internal/testkit"
)

// writeStored gives the host a file as an earlier release has left it.
func (h *host) writeStored(path, name string) {
	h.t.Helper()
	h.write(path, testkit.Read(h.t, "testdata/stored/"+name))
}

// The host has its cluster settings in kvd.toml, no records, and a variable in its unit that names no option.
func TestAHostWithStoredSettingsServesAfterAnUpgrade(t *testing.T) {
	t.Parallel()
	h := newHost(t, "stored")
	h.installAndRun("kvd cluster create --address=127.0.0.1")
	h.run("kvctl put greeting hello && kvctl client-certificate root --dir=/root/tls")
	const peerURLs = "/var/lib/kvd/member/kvd/peer-urls.json" // written in the background, some seconds after the start
	h.waitFor("test -e "+peerURLs+" && echo written", "written")
	h.run("systemctl stop kvd && rm -r /etc/kvd/kvd.toml.d /var/lib/kvd-rejoin " + peerURLs + " && rm -rf " + dropInDir)
	h.writeStored(configFile, "kvd.toml")
	h.writeStored(dropInDir+"/needs-kvd-1.12.conf", "variable.conf")
	h.run("dpkg -i " + fixtures(t).deb + " && systemctl start kvd")
	h.expect("kvctl get greeting --endpoints=https://127.0.0.1:2379"+rootTLS, "hello")
	h.step("it passes the check before a restart", func() { h.upgradeRestarts("dpkg -i " + fixtures(t).deb) })
	h.step("its settings stay in kvd.toml", func() {
		h.expect("kvd cluster create --address=127.0.0.1 --yes", "already set up")
		h.run("test ! -e /etc/kvd/kvd.toml.d/cluster.toml")
	})
	h.step("it has a record from then on", func() {
		h.run(": >" + configFile)
		h.expectRejectedStart("TLS")
	})
}
