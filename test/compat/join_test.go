package compat

import (
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestSecondMemberJoinsKvdOrEtcd adds a second member to one that runs, in each mixture that has a
// member of kvd.
func TestSecondMemberJoinsKvdOrEtcd(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ first, second oracle.Binary }{
		{oracle.Etcd(t), oracle.UnderTest(t)}, {oracle.UnderTest(t), oracle.Etcd(t)}, {oracle.UnderTest(t), oracle.UnderTest(t)},
	} {
		t.Run(c.second.Name+" joins "+c.first.Name, func(t *testing.T) {
			t.Parallel()
			first := oracle.Start(t, c.first, oracle.Options{})
			write(t, first)
			o := oracle.Options{Name: "m2", PeerURL: "http://" + testkit.FreeAddress(t), ClientURL: "http://" + testkit.FreeAddress(t)}
			o.Args = []string{
				"--initial-cluster=m1=" + first.PeerURL + ",m2=" + o.PeerURL, "--initial-cluster-state=existing",
				"--initial-cluster-token=of-no-effect",
			}

			early := oracle.Launch(t, c.second, o)
			early.WantFailure(t, oracle.AnyStatus, "member count is unequal")
			o.DataDir = early.DataDir // what the attempt has left is a first start again

			added, err := pb.NewClusterClient(first.Dial()).MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{o.PeerURL}})
			testkit.Must(t, err)
			second := oracle.Start(t, c.second, o)
			testkit.Eventually(t, "both have the same keys", func() bool { return keysOf(t, first) == keysOf(t, second) })
			a, b := stateOf(t, first), stateOf(t, second)
			if a.hash.Hash != b.hash.Hash {
				t.Errorf("hash %d and %d", a.hash.Hash, b.hash.Hash)
			}
			for _, m := range []*oracle.Member{first, second} { // kvd serves before it has published its name
				testkit.Eventually(t, m.Name+" knows both", func() bool { return slices.Equal(namesOf(t, m), []string{"m1", "m2"}) })
			}
			if b.identity.member != added.Member.ID {
				t.Errorf("it is member %x, and was added as %x", b.identity.member, added.Member.ID)
			}
			second.Stop()
			second = oracle.Start(t, c.second, second.Options)
			write(t, second)
		})
	}
}

// The other members know that the member has run before.
func TestAMemberThatLostItsDataIsNotBootstrappedAgain(t *testing.T) {
	t.Parallel()
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		t.Run(bin.Name, func(t *testing.T) {
			t.Parallel()
			all := startEtcdCluster(t)
			lost := all[0]
			lost.Kill()
			var m *oracle.Member
			testkit.Eventually(t, "it is refused", func() bool { // the others may take longer to answer than the second that it asks them for
				o := lost.Options
				o.DataDir = t.TempDir()
				m = oracle.Launch(t, bin, o)
				defer m.Kill()
				testkit.Eventually(t, "it ends or starts", func() bool { return !m.Running() || strings.Contains(m.Log(), "starting local member") })
				return !m.Running()
			})
			m.WantFailure(t, oracle.AnyStatus, "has already been bootstrapped")
		})
	}
}

// namesOf are the names of the members that a member knows of.
func namesOf(t *testing.T, m *oracle.Member) (all []string) {
	t.Helper()
	for _, e := range membersOf(t, m).Members {
		all = append(all, e.Name)
	}
	slices.Sort(all)
	return all
}
