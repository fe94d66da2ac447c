package main

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
)

// wantPeerAddress checks that the host's member has kept its ID and is registered with the given
// peer address.
func (h *testHost) wantPeerAddress(t *testing.T, id uint64, address string) {
	t.Helper()
	list := testkit.Value(h.client(t).MemberList(boundedContext(t)))(t)
	known := func(m *pb.Member) bool {
		return m.ID == id && slices.Equal(m.PeerURLs, []string{"https://" + address + ":" + h.peerPort})
	}
	if list.Header.GetMemberId() != id || !slices.ContainsFunc(list.Members, known) {
		t.Errorf("%s is member %x of %v, want %x at %s", h.name, list.Header.GetMemberId(), list.Members, id, address)
	}
}

func TestHostWithRejectedCertificateRejoinsWithItsData(t *testing.T) {
	t.Parallel() // This test spends most of its time waiting.
	one, two, three := newServiceHost(t, "one"), newServiceHost(t, "two"), newServiceHost(t, "three")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	wantExit(t, two.operatorCommand(t, "join", token), 0)
	wantExit(t, three.operatorCommand(t, "join", token), 0)
	put := testkit.Value(three.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	id := put.Header.GetMemberId()

	// The host loses its certificates and key while the member is running.
	testkit.Must(t, os.RemoveAll(filepath.Join(three.data(), "tls")))
	wantExit(t, three.operatorCommand(t, "join", one.token(t)), 0)
	three.wantGreeting(t)
	three.wantPeerAddress(t, id, "127.0.0.1")

	// The host loses them while the member is stopped.
	three.service(t, "stop")
	testkit.Must(t, os.RemoveAll(filepath.Join(three.data(), "tls")))
	three.start(t).wantStatus(t, 78, "to obtain new certificates, run 'kvd cluster join TOKEN'")
	wantExit(t, three.operatorCommand(t, "join", one.token(t)), 0)
	three.wantPeerAddress(t, id, "127.0.0.1")

	// The same happens to the first signer.
	one.service(t, "stop")
	testkit.Must(t, os.Rename(filepath.Join(one.data(), "tls"), filepath.Join(one.dir, "tls")))
	one.start(t).wantStatus(t, 78, "to obtain new certificates, run 'kvd cluster join TOKEN'")
	testkit.Must(t, os.Rename(filepath.Join(one.dir, "tls"), filepath.Join(one.data(), "tls")))
	one.service(t, "start")

	// The host loses its configuration, as when the package is reinstalled.
	three.service(t, "stop")
	testkit.Must(t, os.Remove(three.clusterFile()))
	wantExit(t, three.operatorCommand(t, "join", one.token(t)), 0, isMember)
	three.wantGreeting(t)
	three.wantPeerAddress(t, id, "127.0.0.1")

	// The host reboots with a different address, which the command detects.
	three.service(t, "stop")
	three.address = "127.0.0.3"
	wantExit(t, three.operatorCommand(t, "join", one.token(t)), 0, "This host's address has changed from 127.0.0.1 to 127.0.0.3.")
	three.wantGreeting(t)
	three.wantPeerAddress(t, id, "127.0.0.3")
	three.service(t, "stop")
	testkit.Must(t, os.WriteFile(three.clusterFile(), []byte(strings.ReplaceAll(testkit.Read(t, three.clusterFile()), "127.0.0.3", "203.0.113.3")), 0o600))
	three.address = ""
	wantExit(t, three.operatorCommand(t, "join", one.token(t)), 0, "This host's address has changed from 203.0.113.3 to 127.0.0.1.")
	three.wantGreeting(t)
	three.wantPeerAddress(t, id, "127.0.0.1")
	if aside, _ := filepath.Glob(filepath.Join(three.data(), "member.bad-*")); len(aside) > 0 {
		t.Errorf("its data is in %q", aside)
	}

	// Another cluster's token changes nothing.
	_, foreign := createCluster(t)
	before := testkit.Read(t, filepath.Join(three.data(), "tls", "members.crt"))
	wantExit(t, three.operatorCommand(t, "join", foreign), 1)
	if testkit.Read(t, filepath.Join(three.data(), "tls", "members.crt")) != before {
		t.Error("the host trusts another cluster")
	}
}

func TestSingleMemberFollowsAddressChange(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	wantExit(t, one.operatorCommand(t, "create"), 0)
	put := testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	one.address = "127.0.0.2"
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0, "has changed from 127.0.0.1 to 127.0.0.2."))
	one.wantPeerAddress(t, put.Header.GetMemberId(), "127.0.0.2")
	wantExit(t, two.operatorCommand(t, "join", token), 0, isMember)
	two.wantGreeting(t)
}

// All hosts have new addresses, so there is no quorum to record them. One member continues as a
// single-member cluster.
func TestClusterIsRecreatedWithItsDataAfterAllHostsMove(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	wantExit(t, two.operatorCommand(t, "join", tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))), 0)
	testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	two.service(t, "stop")
	one.service(t, "stop")
	one.address, two.address = "127.0.0.11", "127.0.0.12"
	one.addConfig(t, "force-new-cluster = true\n")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0, "The cluster has 1 member"))
	wantExit(t, two.operatorCommand(t, "join", token, "--yes"), 0, "The cluster has 2 members")
	two.wantGreeting(t)
}

func TestCreateSuggestsJoinWithoutCertificatesAndCAKeys(t *testing.T) {
	t.Parallel()
	one := newServiceHost(t, "one")
	wantExit(t, one.operatorCommand(t, "create"), 0)
	one.service(t, "stop")
	for _, dir := range []string{"authority", "tls"} {
		testkit.Must(t, os.RemoveAll(filepath.Join(one.data(), dir)))
	}
	wantExit(t, one.operatorCommand(t, "create"), 78, "has lost its certificates", "kvd cluster join TOKEN")
}

func TestSignerOfReplacedCAReissuesLostCertificates(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	wantExit(t, one.operatorCommand(t, "create"), 0)
	testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	testkit.Must(t, os.RemoveAll(filepath.Join(one.data(), "authority")))
	one.service(t, "restart")
	wantExit(t, one.operatorCommand(t, "create", "--new-authority"), 0)
	one.service(t, "stop")
	testkit.Must(t, os.RemoveAll(filepath.Join(one.data(), "tls")))
	wantExit(t, one.operatorCommand(t, "create"), 0, "This member has new certificates")
	wantExit(t, two.operatorCommand(t, "join", one.token(t)), 0, isMember)
	two.wantGreeting(t)
}

func TestCreateSuggestsNewCAIfAllKeysAreLost(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	wantExit(t, one.operatorCommand(t, "create"), 0)
	wantExit(t, one.operatorCommand(t, "create", "--new-authority"), 78, "this host holds its keys")
	one.service(t, "stop")
	testkit.Must(t, os.RemoveAll(filepath.Join(one.data(), "authority")))
	one.service(t, "start")
	wantExit(t, one.operatorCommand(t, "create"), 78, "--new-authority creates a new CA on this host")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create", "--new-authority"), 0, "each of the next two hosts"))
	wantExit(t, two.operatorCommand(t, "join", token), 0, isMember)
}
