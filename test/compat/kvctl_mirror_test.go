package compat

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestAMirrorMustBeToldWhatToDoWithExtraKeys(t *testing.T) {
	t.Parallel()
	source := newKeysShell(t, oracle.UnderTest(t), oracle.Options{})
	standby := newKeysShell(t, oracle.UnderTest(t), oracle.Options{})
	mirror := "make-mirror " + standby.member.ClientURL + " --max-txn-ops=4 --prefix=app/ --dest-prefix=copy/ "
	etcdctl := oracle.Binary{Name: "etcdctl", Path: filepath.Join(t.TempDir(), "etcdctl")}
	testkit.Must(t, os.Symlink(oracle.Kvctl(t).Path, etcdctl.Path))
	sync := func(client oracle.Binary, flag, round string) {
		t.Helper()
		source.put("app/round", round)
		stop := startMirror(t, client, source.member.ClientURL, standby.member.ClientURL, "--max-txn-ops=4 --prefix=app/ --dest-prefix=copy/ "+flag)
		defer stop()
		testkit.Eventually(t, "the copy ends: "+round, func() bool { return standby.contents()["copy/round"] == source.contents()["app/round"] })
	}
	wantKeys := func(n int) {
		t.Helper()
		if got := standby.contents(); len(got) != n {
			t.Fatalf("the standby has %d keys, want %d: %q", len(got), n, got)
		}
	}
	for i := range 40 {
		source.put(fmt.Sprintf("app/%02d", i), "v")
	}
	standby.put("app/own", "v", "copy0", "v")
	sync(oracle.Kvctl(t), "", "first")
	sync(oracle.Kvctl(t), "", "restart without deletions")
	wantKeys(43)

	source.want("kvctl del app/1 --prefix && kvctl del app/39 && kvctl put app/new v", 0, "")
	before := standby.contents()
	source.start(mirror).wantExit(1, `"copy/10"`, "--extra-keys=delete", "--extra-keys=keep")
	source.start(mirror+"--extra-keys=delete --prefix=typo/").wantExit(1, "the source has only 0 keys")
	source.start(mirror+"--extra-keys=delete --prefix=app/new").wantExit(1, "may have lost its data")
	standby.start(mirror+"--extra-keys=delete --prefix=copy/2").wantExit(1, "would delete the source's keys")
	source.start(mirror+"--extra-keys=yes").wantExit(128, "delete or keep")
	if after := standby.contents(); !maps.Equal(before, after) {
		t.Fatalf("a rejected mirror changed the standby from %q to %q", before, after)
	}

	sync(etcdctl, "", "etcdctl")
	sync(oracle.Kvctl(t), "--extra-keys=keep", "keep")
	wantKeys(44)
	standby.put("copy/zz", "v")
	sync(oracle.Kvctl(t), "--extra-keys=delete", "delete")
	wantKeys(33)
	standby.want("kvctl get copy/1 --prefix; kvctl get copy/39; kvctl get copy/zz", 0, "^$")
}
