package takeover

import (
	"net/url"
	"os/user"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestDropInGrantsOnlyWhatEtcdsSetupNeeds(t *testing.T) {
	groups := []*user.Group{{Name: "etcd", Gid: "107"}}
	ordinary := account{User: &user.User{Username: "etcd", Uid: "104"}, groups: groups}
	root := account{User: &user.User{Username: "root", Uid: "0"}, groups: groups}
	minimal := service{account: ordinary, readable: []string{"/homeless/key.pem"}}.dropIn()
	testkit.Contains(t, minimal, "User=etcd\n", "SupplementaryGroups=etcd\n", "Wants="+userUnit+"\n")
	for line, s := range map[string]service{
		"CapabilityBoundingSet=CAP_DAC_OVERRIDE":   {account: root},
		"AmbientCapabilities=CAP_NET_BIND_SERVICE": {account: ordinary, bindsLowPort: true},
		"ProtectHome=read-only":                    {account: ordinary, readable: []string{"/home/etcd/key.pem"}},
		`ReadWritePaths="/srv/my data/100%%"`:      {account: ordinary, writable: []string{"/srv/my data/100%"}},
		"IPAddressDeny=any":                        {account: ordinary, denied: []string{"any"}},
	} {
		testkit.Contains(t, s.dropIn(), "\n"+line+"\n")
		if name, _, _ := strings.Cut(line, "="); strings.Contains(minimal, name) {
			t.Errorf("the minimal drop-in sets %s:\n%s", name, minimal)
		}
	}
	path := filepath.Join(unitDir, userUnit)
	testkit.Contains(t, service{account: ordinary}.files("etcd.service")[path], `"g etcd 107" "u etcd 104:etcd"`)
	if _, found := (service{account: root}).files("etcd.service")[path]; found {
		t.Error("a unit would recreate the user root")
	}
}

func TestOnlyTCPPortsBelow1024NeedAPrivilege(t *testing.T) {
	for text, want := range map[string]bool{"https://h:443": true, "http://h:1023": true, "http://h:1024": false, "unix://h:80": false} {
		if got := hasLowPort(*testkit.Value(url.Parse(text))(t)); got != want {
			t.Errorf("%s: got %t", text, got)
		}
	}
}

func TestServiceOfIgnoresUserServicesAndOtherControllers(t *testing.T) {
	for line, want := range map[string]string{
		"0::/system.slice/etcd.service":                 "etcd.service",
		"1:name=systemd:/system.slice/etcd.service":     "etcd.service",
		"4:memory:/system.slice/etcd.service":           "",
		"0::/user.slice/user@1000.service/etcd.service": "",
		"0::/system.slice/docker-1.scope":               "",
		"":                                              "",
	} {
		if got := serviceOf([]string{line}); got != want {
			t.Errorf("%q: got %q, want %q", line, got, want)
		}
	}
}

func TestOnlyALaterDropInThatStartsEtcdOverridesThePlaceholder(t *testing.T) {
	const command = "[Service]\nExecStart=\nExecStart=/usr/bin/etcd\n"
	if !overridesPlaceholder("zz-override.conf", command) {
		t.Error("a later command was accepted")
	}
	for name, text := range map[string]string{
		"override.conf": command, "zz-limits.conf": "[Service]\nLimitNOFILE=9999\nRestart=on-failure\n", holdName: hold("/x"),
	} {
		if overridesPlaceholder(name, text) {
			t.Errorf("%s was rejected", name)
		}
	}
}
