package robust

import (
	"os"
	"slices"
	"strings"
	"testing"
)

// TestAHostJoinsByItsSecondAddress: its connections come from the first one, and members want the address of
// a connection in its certificate. Loopback cannot show that, as all certificates name 127.0.0.1.
func TestAHostJoinsByItsSecondAddress(t *testing.T) {
	t.Parallel()
	n := newNetwork(t, 3)
	hosts := []*managed{newManaged(t, "one"), newManaged(t, "two"), newManaged(t, "three")}
	for i, h := range hosts {
		h.space, h.address = n.spaces[i], n.spaces[i].address
	}
	two := hosts[1]
	two.address = "10.77.0.102"
	n.ip("-n", two.space.name, "address", "add", two.address+"/24", "dev", "eth0")
	found(t, hosts...)
	if said := hosts[0].mustKvctl("member", "list"); !strings.Contains(said, "two, https://"+two.address+":") || strings.Contains(said, "true") {
		t.Errorf("the members are\n%s", said)
	}
	two.mustKvctl("put", "greeting", "hello")
	for _, h := range hosts {
		if said := h.mustKvctl("get", "greeting"); !strings.Contains(said, "hello") {
			t.Errorf("%s has %q", h.name, said)
		}
	}
}

// TestAHostThatMissedARotationJoinsAgain: nobody believes its certificates, nor the keys that it may hold.
func TestAHostThatMissedARotationJoinsAgain(t *testing.T) {
	t.Parallel()
	for name, signs := range map[string]bool{"a signer": true, "no signer": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			hosts := founded(t)
			awaitSigners(t, hosts, 2)
			one := hosts[0]
			away := hosts[1+slices.IndexFunc(hosts[1:], func(h *managed) bool {
				_, err := os.Stat(h.data("authority/keys"))
				return (err == nil) == signs
			})]
			members := one.mustKvctl("member", "list")
			lead(hosts, one)
			away.Kill()
			one.mustKvctl("cluster", "rotate", "--now")
			one.mustKvctl("put", "greeting", "hello")
			away.launch()
			away.awaitSocket()
			if said, err := away.kvctl("get", "greeting", "--command-timeout=2s"); err == nil {
				t.Fatalf("it is believed without a token: %q", said)
			}
			away.cluster("join", token.FindString(one.mustKvctl("cluster", "invite")))
			away.ready()
			if said := away.mustKvctl("get", "greeting"); !strings.Contains(said, "hello") {
				t.Errorf("it has %q", said)
			}
			if said := away.mustKvctl("member", "list"); said != members {
				t.Errorf("the members are\n%s\nwant\n%s", said, members)
			}
		})
	}
}
