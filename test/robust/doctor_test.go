package robust

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// All three answer, and have a leader.
func TestDoctorReportsTwoDisconnectedMembers(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Net: oracle.NewNetworkOf(t, 3)})
	leader := c.AgreedLeader()
	pair := c.Others(leader)
	says := func(command, want string) {
		args := append(c.Net.Hosts[leader].Enter(), oracle.Kvctl(t).Path, command, "--endpoints="+c.Members[leader].ClientURL)
		testkit.Retry(c.t, command+" says "+want, func(context.Context) error {
			cmd := exec.Command(args[0], args[1:]...)
			cmd.Env = oracle.Environment()
			if out, _ := cmd.CombinedOutput(); !strings.Contains(string(out), want) {
				return fmt.Errorf("it says\n%s", out)
			}
			return nil
		})
	}
	says("doctor", "3 members can reach each other")
	c.Net.Cut([2]int{pair[0], pair[1]}, [2]int{pair[1], pair[0]})
	apart := fmt.Sprintf("%s and %s cannot reach each other", c.Members[pair[0]].Name, c.Members[pair[1]].Name)
	says("status", "DEGRADED: "+apart)
	says("doctor", "problem  network      "+apart)
}

func TestRemovingTheLastSignerWarns(t *testing.T) {
	t.Parallel()
	hosts := formCluster(t, newManaged(t, "one"), newManaged(t, "two"))
	hosts[0].MustKvctl("cluster", "authority", "--signers=one")
	awaitSigners(t, hosts, 1)
	if said := hosts[1].MustKvctl("status"); !strings.Contains(said, "can sign certificates: one\n") {
		t.Error(said)
	}
	testkit.Contains(t, hosts[1].removeMember("one"), "Warning: without one, no reachable member holds the CA keys")
	if said, _ := hosts[1].Kvctl("doctor"); !strings.Contains(said, "no member has the CA keys") {
		t.Error(said)
	}
}

// The signer answers late, as on a busy host, but well within the command's timeout.
func TestRemovingAMemberOffersToRevokeItsCertificate(t *testing.T) {
	t.Parallel()
	hosts := formCluster(t, newManaged(t, "one"), newManaged(t, "two"))
	id, _, _ := strings.Cut(lineWith(hosts[1].MustKvctl("member", "list"), ", two, "), ",")
	testkit.Must(t, hosts[0].Pause())
	defer time.AfterFunc(4*time.Second, func() { _ = hosts[0].Resume() }).Stop()
	said, _ := hosts[1].Kvctl("member", "remove", id) // the advice comes first, even if the removal is refused
	rotate := `"kvctl --endpoints=unix://` + hosts[1].Socket() + ` cluster rotate"`
	testkit.Contains(t, said, "If an untrusted party could obtain the disk of two, rotate the CA with "+rotate)
}
