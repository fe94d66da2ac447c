package main

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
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
	three.start(t).wantStatus(t, 78, "to obtain new certificates, run 'echo TOKEN | kvd cluster join -'")
	wantExit(t, three.operatorCommand(t, "join", one.token(t)), 0)
	three.wantPeerAddress(t, id, "127.0.0.1")

	// The same happens to the first signer.
	one.service(t, "stop")
	testkit.Must(t, os.Rename(filepath.Join(one.data(), "tls"), filepath.Join(one.dir, "tls")))
	one.start(t).wantStatus(t, 78, "to obtain new certificates, run 'echo TOKEN | kvd cluster join -'")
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
	wantExit(t, one.operatorCommand(t, "create"), 78, "has lost its certificates", "echo TOKEN | kvd cluster join -")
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
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create", "--new-authority"), 0, "each of the next two hosts", "the new ca.crt"))
	wantExit(t, two.operatorCommand(t, "join", token), 0, isMember)
}

// memberID returns the ID of the host's member, once it serves linearizable reads.
func (h *testHost) memberID(t *testing.T) uint64 {
	t.Helper()
	return testkit.Value(h.client(t).Get(boundedContext(t), "greeting"))(t).Header.GetMemberId()
}

func TestOneCommandReplacesAMember(t *testing.T) {
	t.Parallel() // This test spends most of its time waiting.
	one, two, three := newServiceHost(t, "one"), newServiceHost(t, "two"), newServiceHost(t, "three")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	wantExit(t, two.operatorCommand(t, "join", token), 0)
	wantExit(t, three.operatorCommand(t, "join", token), 0)
	testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	id := three.memberID(t)
	wantReplaced := func(h *testHost) {
		t.Helper()
		h.wantGreeting(t)
		now := h.memberID(t)
		if list := testkit.Value(one.client(t).MemberList(boundedContext(t)))(t); now == id || len(list.Members) != 3 {
			t.Fatalf("member %x was followed by %x in %v", id, now, list.Members)
		}
		id = now
	}

	// A healthy member keeps its place and its data.
	successor := newServiceHost(t, "three")
	wantExit(t, successor.operatorCommand(t, "join", one.token(t), "--yes"), 1, "a member named three already exists")
	wantExit(t, command(t, nil, "member", "rejoin", "--yes", "--config-file="+three.file), 1, "stop it first")

	// An alarm for the whole cluster does not show which member is corrupt.
	setAlarm := func(action pb.AlarmRequest_AlarmAction, id uint64) {
		t.Helper()
		alarm := &pb.AlarmRequest{Action: action, MemberID: id, Alarm: pb.AlarmType_CORRUPT}
		testkit.Value(pb.NewMaintenanceClient(one.client(t).ActiveConnection()).Alarm(boundedContext(t), alarm))(t)
	}
	setAlarm(pb.AlarmRequest_ACTIVATE, 0)
	wantExit(t, three.operatorCommand(t, "join", one.token(t), "--yes"), 78, "nothing was changed", "the only correct copy")
	setAlarm(pb.AlarmRequest_DEACTIVATE, 0)

	// A member with a CORRUPT alarm is still running.
	setAlarm(pb.AlarmRequest_ACTIVATE, id)
	token = one.token(t)
	wantExit(t, three.operatorCommand(t, "join", token), 1, "because it has a CORRUPT alarm", "canceled; nothing was changed")
	wantExit(t, three.operatorCommand(t, "join", token, "--yes"), 0, isMember, "Moved aside")
	wantReplaced(three)

	// A disk is rolled back. After an election the member would catch up instead of exiting, so
	// this step requires only that the member serves in the end.
	three.service(t, "stop")
	testkit.Must(t, exec.Command("cp", "-a", three.data(), three.data()+".copy").Run())
	three.service(t, "start")
	for range 20 {
		testkit.Value(three.client(t).Put(boundedContext(t), "late", "x"))(t)
	}
	three.service(t, "stop")
	testkit.Must(t, os.RemoveAll(three.data()))
	testkit.Must(t, os.Rename(three.data()+".copy", three.data()))
	t.Log(wantExit(t, three.operatorCommand(t, "join", one.token(t), "--yes"), 0, isMember))
	id = three.memberID(t)

	// The member has found that its data is a copy.
	three.service(t, "stop")
	verdict := filepath.Join(three.data(), "member", "kvd", "clone.json")
	record := peer.CloneRecord{Member: member.ID(id), Original: "https://127.0.0.1:9"}
	testkit.Must(t, os.WriteFile(verdict, testkit.Value(json.Marshal(record))(t), 0o600))
	wantExit(t, three.operatorCommand(t, "join", one.token(t), "--yes"), 78, "delete member/kvd/clone.json")

	// The WAL is damaged.
	for _, file := range testkit.Value(filepath.Glob(filepath.Join(three.data(), "member", "wal", "*.wal")))(t) {
		testkit.Must(t, os.WriteFile(file, []byte("what a bad disk has left"), 0o600))
	}
	wantExit(t, three.operatorCommand(t, "join", one.token(t), "--yes"), 0, "its WAL is unreadable", isMember)
	wantReplaced(three)

	// The member's certificate takes the place of a token.
	three.service(t, "stop")
	wantExit(t, command(t, nil, "member", "rejoin", "--dry-run", "--config-file="+three.file), 0, "remove the old member", "Nothing was changed")
	wantExit(t, command(t, nil, "member", "rejoin", "--yes", "--config-file="+three.file), 0, "Start kvd now")
	three.service(t, "start")
	wantExit(t, three.operatorCommand(t, "join", one.token(t)), 0, isMember) // This waits for the promotion.
	wantReplaced(three)

	// The host is lost, and another takes its name. Then the first comes back.
	three.service(t, "stop")
	token = one.token(t)
	testkit.Eventually(t, "the cluster to notice that the member is down", func() bool {
		p := launch(t, successor.operatorCommand(t, "join", token))
		return p.status(t) == 1 && strings.Contains(p.outputText(), "canceled")
	})
	wantExit(t, successor.operatorCommand(t, "join", token, "--yes"), 0, "remove the old member", isMember)
	wantReplaced(successor)
	wantExit(t, three.operatorCommand(t, "join", one.token(t), "--yes"), 78, "already exists and is running")
}

// reinstall leaves a stopped host with only its address.
func (h *testHost) reinstall(t *testing.T) {
	t.Helper()
	h.service(t, "stop")
	testkit.Must(t, os.RemoveAll(h.data()))
	testkit.Must(t, os.Remove(h.clusterFile()))
}

func TestJoinKeepsItsDataFromANewClusterAtAnOldAddress(t *testing.T) {
	t.Parallel()
	one, two := newPair(t)
	two.service(t, "stop")
	one.reinstall(t)
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	wantExit(t, two.operatorCommand(t, "join", token, "--yes"), 78, "shows no link", two.clusterID(t), "kvd cluster reset")
	wantExit(t, withTerminalInput(t, two.operatorCommand(t, "join", token), "n\n"), 1, "may be new and empty", "canceled")

	// The remedy keeps the data.
	wantExit(t, one.operatorCommand(t, "reset", "--yes"), 0)
	token = tokenWord.FindString(wantExit(t, two.operatorCommand(t, "recover", "--yes"), 0))
	wantExit(t, one.operatorCommand(t, "join", token), 0, isMember)
	one.wantGreeting(t)
}

// In each case, the restored cluster has neither the joining host's CA nor a record of its member.
func TestJoinRecognizesARestoredCluster(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"without the CA keys", "on a reinstalled host", "with an external CA"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
			flags := map[*testHost][]string{}
			if name == "with an external CA" {
				ca := testkit.NewCA(t)
				flags[one], flags[two] = certFlags(ca), certFlags(ca)
			}
			run := func(h *testHost, args ...string) string {
				return wantExit(t, h.operatorCommand(t, append(args, flags[h]...)...), 0)
			}
			token := tokenWord.FindString(run(one, "create"))
			testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
			file := one.snapshot(t)
			run(two, "join", token)
			two.service(t, "stop")
			one.service(t, "stop")
			switch name {
			case "without the CA keys":
				testkit.Must(t, os.RemoveAll(filepath.Join(one.data(), "authority")))
			case "on a reinstalled host":
				one.reinstall(t)
			}
			token = tokenWord.FindString(wantExit(t, one.operatorCommand(t, "recover", "--yes", "--from="+file), 0))
			testkit.Contains(t, run(two, "join", token, "--yes"), "from before a recovery or restore", isMember)
			two.wantGreeting(t)
		})
	}
}

func TestJoinRecognizesAManualRestoreOnAReinstalledHost(t *testing.T) {
	t.Parallel()
	one, two := newPair(t)
	file := one.snapshot(t)
	two.service(t, "stop")
	one.reinstall(t)
	one.createFromSnapshot(t, file)
	wantExit(t, two.operatorCommand(t, "join", one.token(t), "--yes"), 0, "from before a recovery or restore", isMember)
	two.wantGreeting(t)
}
