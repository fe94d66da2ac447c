package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/backup"
	"kvd/internal/pki"
	"kvd/internal/testkit"
)

func TestJoiningHostInheritsTheClustersSettings(t *testing.T) {
	t.Parallel()
	one, two, three := newServiceHost(t, "one"), newServiceHost(t, "two"), newTestHost(t, "three")
	target, key := t.TempDir(), filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(key, []byte(strings.Repeat("ab", 32)), 0o600))
	shared := []string{
		fmt.Sprintf("backup = %q", "file://"+target), fmt.Sprintf("backup-key-file = %q", key), "backup-keep-daily = 7",
		`audit-log = "writes"`, "quota-backend-bytes = 1073741824", "max-request-bytes = 2000000",
	}
	one.addConfig(t, strings.Join(shared, "\n")+"\nmax-txn-ops = 500\n")
	two.addConfig(t, "max-txn-ops = 600\n")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	identity := filepath.Join(target, backup.IdentityName)
	testkit.Eventually(t, "the backup has begun", func() bool { _, err := os.Stat(identity); return err == nil })

	for file, want := range map[string]string{key: "setting backup-key-file = ", target: "must share that directory"} {
		testkit.Must(t, os.Rename(file, file+".away"))
		wantExit(t, two.operatorCommand(t, "join", token), 78, "nothing was changed", want)
		members := testkit.Value(one.client(t).MemberList(boundedContext(t)))(t).Members
		if len(members) != 1 || two.has(".")() || two.isConfigured() {
			t.Fatalf("without %s, the join has changed the host or the members %v", file, members)
		}
		testkit.Must(t, os.Rename(file+".away", file))
	}

	if output := wantExit(t, two.operatorCommand(t, "join", token), 0, isMember); strings.Contains(output, "Warning") {
		t.Errorf("the output is\n%s", output)
	}
	testkit.Contains(t, testkit.Read(t, two.clusterFile()), shared...)
	if text := two.configText(t); strings.Contains(text, "max-txn-ops = 500") {
		t.Errorf("the host's own setting is replaced:\n%s", text)
	}

	// This host names an earlier target of the cluster.
	three.addConfig(t, fmt.Sprintf("backup = %q\n", "file://"+t.TempDir()))
	testkit.Contains(t, three.mustRunCluster(t, startManually, "join", token), "BACKUP STOPS", `backup = ["file://`+target+`"]`, shared[1])
	wantExit(t, three.operatorCommand(t, "reset", "--yes", "--no-stop"), 0)
	if text := three.configText(t); strings.Contains(text, "audit-log") || !strings.Contains(text, "backup = ") {
		t.Errorf("after a reset, the settings are\n%s", text)
	}
}

func TestVotersHoldTheCAKeysFromTheirJoinToTheirRemoval(t *testing.T) {
	t.Parallel()
	one, two, three := newServiceHost(t, "one"), newServiceHost(t, "two"), newServiceHost(t, "three")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	wantExit(t, two.operatorCommand(t, "join", token), 0, isMember)
	wantExit(t, three.operatorCommand(t, "join", token, "--tie-breaker"), 0, isMember)
	if !two.has(pki.KeysFile)() || !three.has(pki.KeysFile)() {
		t.Fatal("a host that has joined lacks the CA keys")
	}
	// A leader is sure to apply its own removal. A follower may only get a report of it.
	leader := testkit.Value(one.client(t).Status(boundedContext(t), "unix://"+one.socket()))(t)
	removed, remaining := one, three.client(t)
	if leader.Leader != leader.Header.MemberId {
		removed = two
	}
	testkit.Eventually(t, "the removed member deletes the keys", func() bool {
		remaining.MemberRemove(boundedContext(t), leader.Leader) // This fails until the voters have been connected for a while.
		return !removed.has(pki.KeysFile)()
	})
}
