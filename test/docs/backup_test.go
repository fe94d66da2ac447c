package docs

import (
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestBackupExamplesRunAsShown runs the blocks on a member with a continuous backup, which
// has everything before the next block begins.
func TestBackupExamplesRunAsShown(t *testing.T) {
	const name = "docs/guides/backup.md"
	target := "file://" + t.TempDir()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Name: "local", Args: []string{"--backup=" + target}})
	all := sessions(t, name, "<!-- tested with a backup -->")
	dir := newClone(t)
	waitBackup(t, m, target) // what is before the first snapshot has no points in time
	for _, s := range all {
		for _, c := range s.commands {
			c.run(t, name, dir, places{{address, m.Address()}, {"file:///mnt/backup/kvd", target}}, "KVCTL_ENDPOINTS="+m.Address())
		}
		waitBackup(t, m, target)
	}
	t.Run("metrics are documented", func(t *testing.T) { documentsMetrics(t, m) }) // those of a backup, too
}

// TestBackupTutorialRunsAsShown runs the backup tutorial on free ports. It replaces each
// sleep with a wait for the file that the sleep is for.
func TestBackupTutorialRunsAsShown(t *testing.T) {
	const name = "docs/tutorials/backup-and-restore.md"
	all := sessions(t, name, "<!-- tested as a first try -->")
	if len(all) != 5 {
		t.Fatalf("%d blocks are marked", len(all))
	}
	dir, client := newClone(t), testkit.FreeAddress(t)
	killWithTest(t, dir, "kvd")
	at := places{
		{address, client},
		{"--data-dir=try", fmt.Sprintf("--data-dir=try --listen-client-urls=http://%s --advertise-client-urls=http://%[1]s --listen-peer-urls=http://%s", client, testkit.FreeAddress(t))},
		{"sleep 5", "until ls b/*/snapshot-* >/dev/null 2>&1; do sleep 0.1; done"},
		{"sleep 10", "until ls b/*/log-*-r3-* >/dev/null 2>&1; do sleep 0.1; done"},
	}
	runAll(t, all, name, dir, at, "KVCTL_ENDPOINTS="+client)
}

// documentsMetrics looks in the metrics reference for each metric of kvd's own that a member has.
func documentsMetrics(t *testing.T, m *oracle.Member) {
	t.Helper()
	_, page, err := m.Get(t.Context(), "/metrics")
	testkit.Must(t, err)
	reference := testkit.Read(t, "../../docs/reference/metrics.md")
	names := regexp.MustCompile(`(?m)^# TYPE (kvd_\w+)`).FindAllStringSubmatch(page, -1)
	if len(names) < 20 {
		t.Errorf("the member has %d metrics of kvd's own", len(names))
	}
	for _, name := range names {
		if !strings.Contains(reference, "`"+name[1]+"`") {
			t.Errorf("docs/reference/metrics.md does not have %s", name[1])
		}
	}
}

// waitBackup waits until the backup has what the member has.
func waitBackup(t *testing.T, m *oracle.Member, target string) {
	t.Helper()
	status := testkit.Value(pb.NewKVClient(m.Dial()).Range(t.Context(), &pb.RangeRequest{Key: []byte("a")}))(t)
	testkit.Must(t, testkit.RetryFor(2*commandTimeout, func(context.Context) error {
		var there struct{ Revision int64 }
		out, err := exec.CommandContext(t.Context(), oracle.Kvd(t).Path, "restore", target, "--preview", "-w", "json").Output()
		if err == nil {
			err = json.Unmarshal(out, &there)
		}
		if err == nil && there.Revision < status.GetHeader().GetRevision() {
			err = fmt.Errorf("the backup is at revision %d, the member at %d", there.Revision, status.GetHeader().GetRevision())
		}
		return err
	}))
}
