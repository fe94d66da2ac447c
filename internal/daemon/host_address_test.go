package daemon

import (
	"context"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/config"
	"kvd/internal/testkit"
)

// interfacesOf parses a list such as "eth0=10.0.0.1 eth0=10.0.0.2".
func interfacesOf(text string) map[string][]netip.Addr {
	all := map[string][]netip.Addr{}
	for field := range strings.FieldsSeq(text) {
		name, address, _ := strings.Cut(field, "=")
		all[name] = append(all[name], netip.MustParseAddr(address))
	}
	return all
}

func TestOnlyANewAddressOnTheSameInterfaceIsFollowed(t *testing.T) {
	own := netip.MustParseAddr("10.0.0.1")
	r := addressRecord{Configured: own}
	if got := r.successor(interfacesOf("eth0=10.0.0.2")); got.IsValid() {
		t.Errorf("without a record, it follows %s", got)
	}
	r = r.updated(own, interfacesOf("eth0=10.0.0.1 eth0=192.168.0.1 eth1=172.16.0.1"))
	r = r.updated(own, interfacesOf("eth0=10.0.0.1")) // The other networks are down.
	r = r.updated(own, interfacesOf("eth0=10.0.0.2")) // The member's own network is down.
	for now, want := range map[string]string{
		"eth0=10.0.0.2":                  "10.0.0.2",
		"eth0=192.168.0.1 eth0=10.0.0.2": "10.0.0.2",
		"eth0=192.168.0.1":               "",
		"eth1=172.16.0.1":                "",
		"eth1=10.0.0.2":                  "",
		"eth0=10.0.0.2 eth0=10.0.0.3":    "",
		"eth0=203.0.113.1":               "",
		"eth0=fd00::1":                   "",
	} {
		wanted, _ := netip.ParseAddr(want)
		if got := r.successor(interfacesOf(now)); got != wanted {
			t.Errorf("with %s, it follows %s", now, got)
		}
	}
}

func TestAnAddressIsFollowedAgainAfterTheConfiguredOneWasBack(t *testing.T) {
	configured, followed := netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.2")
	both := interfacesOf("eth0=10.0.0.1 eth0=10.0.0.2")
	r := addressRecord{Configured: configured}.updated(configured, interfacesOf("eth0=10.0.0.1"))
	r = r.updated(followed, both).updated(configured, both).updated(configured, both)
	if got := r.successor(interfacesOf("eth0=10.0.0.2")); got != followed {
		t.Errorf("with the record %+v, it follows %s", r, got)
	}
}

func TestAWipedHostRemembersItsAddress(t *testing.T) {
	c := &config.Config{Healing: config.Healing{AutoRejoin: true, RejoinDir: t.TempDir()}}
	c.Member.DataDir = t.TempDir()
	configured, followed := netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.2")
	if r := readAddressRecord(c, configured); r.Address.IsValid() {
		t.Errorf("a new host has the record %+v", r)
	}
	released := `{"peer-urls": ["https://10.0.0.2:2380"]}`
	testkit.Must(t, os.WriteFile(filepath.Join(c.Healing.RejoinDir, "member.json"), []byte(released), 0o600))
	r := readAddressRecord(c, configured)
	if r.Address != followed {
		t.Errorf("after an upgrade, the record is %+v", r)
	}
	testkit.Must(t, r.updated(followed, interfacesOf("eth0=10.0.0.2")).store(c))
	if r := readAddressRecord(c, configured); r.Address != followed || r.Interface != "eth0" {
		t.Errorf("the stored record is %+v", r)
	}
	if r := readAddressRecord(c, netip.MustParseAddr("10.0.0.3")); r.Interface != "" {
		t.Errorf("for another configured address, the record is %+v", r)
	}
}

func TestAMemberWithBothAddressesWaitsUntilItMayStop(t *testing.T) {
	c := &config.Config{}
	c.Member.DataDir = t.TempDir()
	r := addressRecord{Configured: netip.MustParseAddr("127.0.0.1")}
	for _, test := range []struct {
		inUse            string
		mayStop, isEnded bool
	}{
		{"127.0.0.2", false, false},
		{"127.0.0.2", true, true},
		{"203.0.113.1", false, true},
	} {
		ctx, cancel := context.WithCancel(t.Context())
		cancel() // This leaves one round.
		mayStop := func(context.Context) bool { return test.mayStop }
		err := watchHost(ctx, c, r, netip.MustParseAddr(test.inUse), mayStop, slog.New(slog.DiscardHandler))
		if (err != nil) != test.isEnded {
			t.Errorf("%+v: got %v", test, err)
		}
	}
}
