package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestClusterRunsInBothFIPSModes(t *testing.T) {
	for _, mode := range []string{"on", "only"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			one, two := newTestHost(t, "one"), newTestHost(t, "two")
			one.environ = []string{"GODEBUG=fips140=" + mode}
			two.environ = one.environ
			one.mustRunCluster(t, startManually, "create")
			one.addConfig(t, `backup = ["file://`+t.TempDir()+`"]`+"\n")
			first := one.start(t)
			first.awaitLine(t, "ready to serve client requests")
			first.awaitLine(t, "the backup was verified")
			token := tokenWord.FindString(one.mustRunCluster(t, "echo kvd1-", "create"))
			two.mustRunCluster(t, startManually, "join", token)
			two.start(t)
			two.awaitSocket(t)
			two.mustRunCluster(t, "votes", "join", token)
			c := two.client(t)
			testkit.Value(c.Put(boundedContext(t), "key", "value"))(t)
			testkit.Value(c.UserAdd(boundedContext(t), "ann", "password"))(t)
			testkit.Value(c.Authenticate(boundedContext(t), "ann", "password"))(t)
			certifyWithParentCA(t, one, two)
		})
	}
}

func TestBackupEncryptionIsRejectedOnlyInFIPSOnlyMode(t *testing.T) {
	t.Parallel()
	key := filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(key, []byte(strings.Repeat("ab", 32)), 0o600))
	args := flags(t.TempDir(), "--backup=file://"+t.TempDir(), "--backup-key-file="+key)
	const rejection = "backup encryption is not available with GODEBUG=fips140=only"
	only := []string{"GODEBUG=fips140=only"}
	wantExit(t, command(t, only, append([]string{"config", "check"}, args...)...), 78, rejection)
	p := launch(t, command(t, only, args...))
	testkit.Contains(t, p.awaitLine(t, "sends no backup"), rejection)
	testkit.Value(dial(t, "http://"+p.client(t)).Put(boundedContext(t), "key", "value"))(t)
	p.stop(t)
	p = launch(t, command(t, []string{"GODEBUG=fips140=on"}, args...))
	p.awaitLine(t, "the backup was verified")
	p.stop(t)
}
