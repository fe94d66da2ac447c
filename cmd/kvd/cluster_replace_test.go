package main

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// memberID returns the ID of the host's member, once it serves linearizable reads.
func (h *testHost) memberID(t *testing.T) uint64 {
	t.Helper()
	return testkit.Value(h.client(t).Get(boundedContext(t), "greeting"))(t).Header.GetMemberId()
}

func TestOneCommandReplacesAMember(t *testing.T) {
	t.Parallel() // This test spends most of its time waiting.
	one, two, three := newServiceHost(t, "one"), newServiceHost(t, "two"), newServiceHost(t, "three")
	old := "file://" + t.TempDir() + "/backup"
	backup := old + "-restored-20260101T000000Z"
	one.addConfig(t, "backup = \""+backup+"\"\n")
	three.addConfig(t, "backup = \""+old+"\"\n")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	wantExit(t, two.operatorCommand(t, "join", token), 0)
	wantExit(t, three.operatorCommand(t, "join", token), 0, "The cluster was restored")
	testkit.Contains(t, testkit.Read(t, three.file), backup)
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

	// A member with a CORRUPT alarm is still running.
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: id, Alarm: pb.AlarmType_CORRUPT}
	testkit.Value(pb.NewMaintenanceClient(one.client(t).ActiveConnection()).Alarm(boundedContext(t), alarm))(t)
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
