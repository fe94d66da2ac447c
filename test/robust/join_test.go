package robust

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The host's connections come from its first address, and members require the source address to be in the
// certificate. Loopback cannot show this, because all certificates name 127.0.0.1.
func TestHostJoinsWithItsSecondaryAddress(t *testing.T) {
	t.Parallel()
	n := oracle.NewNetworkOf(t, 3)
	hosts := []*managed{newManaged(t, "one"), newManaged(t, "two"), newManaged(t, "three")}
	for i, h := range hosts {
		h.Wrapper, h.IP = n.Hosts[i].Enter(), n.Hosts[i].Address
	}
	two := hosts[1]
	two.IP = "10.77.0.102"
	oracle.IP(t, n.Hosts[1].Name, "address", "add", two.IP+"/24", "dev", "eth0")
	formCluster(t, hosts...)
	if said := hosts[0].MustKvctl("member", "list"); !strings.Contains(said, "two, https://"+two.IP+":") || strings.Contains(said, "true") {
		t.Errorf("the members are\n%s", said)
	}
	two.MustKvctl("put", "greeting", "hello")
	for _, h := range hosts {
		if said := h.MustKvctl("get", "greeting"); !strings.Contains(said, "hello") {
			t.Errorf("%s has %q", h.Name, said)
		}
	}
}

// No member trusts the host's certificates, or the CA keys that it may hold.
func TestAHostThatMissedARotationJoinsAgain(t *testing.T) {
	t.Parallel()
	for name, signs := range map[string]bool{"a signer": true, "no signer": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			hosts := newManagedCluster(t)
			awaitSigners(t, hosts, 3)
			one, away := hosts[0], hosts[1]
			if !signs {
				one.MustKvctl("cluster", "authority", "--signers=one")
				awaitSigners(t, hosts, 1)
			}
			members := one.MustKvctl("member", "list")
			moveLeader(hosts, one)
			away.Kill()
			one.interruptRotation()
			one.MustKvctl("cluster", "rotate", "--finish", "--yes")
			one.MustKvctl("put", "greeting", "hello")
			away.Launch()
			away.awaitSocket()
			if said, err := away.Kvctl("get", "greeting", "--command-timeout=2s"); err == nil {
				t.Fatalf("it is trusted without a token: %q", said)
			}
			away.KvdCluster("join", token.FindString(one.MustKvctl("cluster", "invite")))
			away.WaitReady()
			if said := away.MustKvctl("get", "greeting"); !strings.Contains(said, "hello") {
				t.Errorf("it has %q", said)
			}
			if said := away.MustKvctl("member", "list"); said != members {
				t.Errorf("the members are\n%s\nwant\n%s", said, members)
			}
		})
	}
}

// interruptRotation starts a rotation, and ends the command while it waits for a member that is down.
func (h *managed) interruptRotation() {
	h.t.Helper()
	cmd := exec.Command(oracle.Kvctl(h.t).Path, "--endpoints=unix://"+h.Socket(), "--command-timeout=50s", "cluster", "rotate")
	cmd.Env = oracle.Environment()
	testkit.Must(h.t, cmd.Start())
	defer cmd.Wait()
	defer cmd.Process.Signal(os.Interrupt)
	testkit.Eventually(h.t, "the rotation starts", func() bool {
		return strings.Contains(h.MustKvctl("cluster", "rotate", "--status"), "A CA rotation is in progress")
	})
}

func TestTheCAKeysMoveWithASingleMember(t *testing.T) {
	t.Parallel()
	from, to := oracle.NewHost(t, "from"), oracle.NewHost(t, "to")
	to.JoinCluster(token.FindString(from.CreateCluster()))
	testkit.Eventually(t, "the old member is removed", func() bool {
		_, _ = to.Kvctl("member", "remove", "from") // The response may be lost with the leader.
		list, err := to.Kvctl("member", "list")
		return err == nil && !strings.Contains(list, "from")
	})
	to.MustKvctl("client-certificate", "app", "--dir="+t.TempDir())
}
