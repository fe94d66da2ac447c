package docs

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/test/oracle"
)

// TestCommandsOnABackupDoAsShown runs the blocks on a member with a continuous backup, which
// has everything before the next block begins.
func TestCommandsOnABackupDoAsShown(t *testing.T) {
	const name = "docs/backup.md"
	target := "file://" + t.TempDir()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Name: "local", Args: []string{"--backup=" + target}})
	all := sessions(t, filepath.Join("../..", name), "<!-- tested with a backup -->")
	if len(all) == 0 {
		t.Fatal("no block is marked")
	}
	dir := workshop(t)
	cacheHome := "XDG_RUNTIME_DIR=" + dir // the process that keeps a database ends with it
	backedUp(t, m, target)                // what is before the first snapshot has no moments
	for _, s := range all {
		for _, c := range s.commands {
			c.run(t, name, dir, places{{address, m.Address()}, {"file:///mnt/backup/kvd", target}}, "KVCTL_ENDPOINTS="+m.Address(), cacheHome)
		}
		backedUp(t, m, target)
	}
	t.Run("metrics are documented", func(t *testing.T) { documentsMetrics(t, m) }) // those of a backup, too
}

// TestTheFirstTryOfABackupDoesAsShown runs it on free ports, and waits for what the text sleeps for.
func TestTheFirstTryOfABackupDoesAsShown(t *testing.T) {
	const name = "docs/backup.md"
	all := sessions(t, filepath.Join("../..", name), "<!-- tested as a first try -->")
	if len(all) != 1 {
		t.Fatalf("%d blocks are marked", len(all))
	}
	dir, client := workshop(t), oracle.FreeAddress(t)
	t.Cleanup(func() {
		text, _ := os.ReadFile(filepath.Join(dir, "kvd.pid")) // it may not have come to that
		if pid, err := strconv.Atoi(strings.TrimSpace(string(text))); err == nil {
			syscall.Kill(pid, syscall.SIGKILL) // it has ended if all went well
		}
	})
	at := places{
		{address, client},
		{"--data-dir=try", fmt.Sprintf("--data-dir=try --config-file= --listen-client-urls=http://%s --advertise-client-urls=http://%[1]s --listen-peer-urls=http://%s", client, oracle.FreeAddress(t))},
		{"sleep 5", "until ls b/*/snapshot-* >/dev/null 2>&1; do sleep 0.1; done"},
		{"sleep 10", "until ls b/*/log-*-r3-* >/dev/null 2>&1; do sleep 0.1; done"},
	}
	for _, c := range all[0].commands {
		c.run(t, name, dir, at, "KVCTL_ENDPOINTS="+client, "XDG_RUNTIME_DIR="+dir)
	}
}

// documentsMetrics looks in the documents for each metric of kvd's own that a member has.
func documentsMetrics(t *testing.T, m *oracle.Member) {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+m.Address()+"/metrics", http.NoBody)
	if err != nil {
		t.Fatal(err)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	for _, path := range documents(t) {
		if filepath.Base(filepath.Dir(path)) == "docs" {
			text.WriteString(strings.Join(lines(t, path), "\n"))
		}
	}
	names := regexp.MustCompile(`(?m)^# TYPE (kvd_\w+)`).FindAllStringSubmatch(string(page), -1)
	if len(names) < 20 {
		t.Errorf("the member has %d metrics of kvd's own", len(names))
	}
	for _, name := range names {
		if !strings.Contains(text.String(), "`"+name[1]+"`") {
			t.Errorf("docs/ does not have %s", name[1])
		}
	}
}

// backedUp waits until the backup has what the member has.
func backedUp(t *testing.T, m *oracle.Member, target string) {
	t.Helper()
	status, err := pb.NewKVClient(m.Dial()).Range(t.Context(), &pb.RangeRequest{Key: []byte("a")})
	if err != nil {
		t.Fatal(err)
	}
	var there struct{ Revision int64 }
	for end := time.Now().Add(2 * within); there.Revision < status.GetHeader().GetRevision(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("the backup is at revision %d, the member at %d", there.Revision, status.GetHeader().GetRevision())
		}
		out, err := exec.CommandContext(t.Context(), oracle.Kvd(t).Path, "restore", target, "--preview", "-w", "json").Output()
		if err == nil {
			err = json.Unmarshal(out, &there)
		}
		if err != nil {
			t.Logf("not yet: %v", err)
		}
	}
}
