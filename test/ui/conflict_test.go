package ui

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/transport"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// paste replaces the text of the editor.
func (b *tab) paste(text string) {
	b.t.Helper()
	b.await("the editor", func() bool {
		return b.eval(`(e => e && (e.value = %s, e.dispatchEvent(new Event('input', { bubbles: true }))))(
			document.querySelector('[name=value]'))`, text) == "true"
	})
}

// editWithConflict edits the open key while another client writes it, and then overwrites that write and undoes this.
// The comparison is taller than the window.
func (b *tab) editWithConflict(put func(value string), stored func() string) {
	b.t.Helper()
	mine := strings.Repeat("mine\n", 60)
	b.press("Edit")
	b.paste(mine)
	b.press("Review changes")
	b.sees("#review", "+ mine")
	put("theirs")
	rejected := func() { b.seesInWindow("#review", "Not saved: another client wrote this key at revision") }
	b.doubleClick("Save", rejected)
	b.press("Save")
	rejected()
	b.typeKeys("\r")
	rejected()
	b.picture("overwrite")
	overwrite := b.text("#review .danger")
	b.seesInWindow("#review", overwrite)
	const apart = `(box => box('.danger').left > box('.primary').right)(
		name => document.querySelector('#review ' + name).getBoundingClientRect())`
	if got := stored(); got != "theirs" || b.eval(apart) != "true" {
		b.t.Fatalf("the value is %q, or a further click on Save could reach %q", got, overwrite)
	}

	put("theirs again")
	b.press(overwrite)
	b.seesInWindow("#review", "the key has changed again")
	if got := b.text("#review .danger"); got != overwrite || stored() != "theirs again" {
		b.t.Fatalf("%q became %q, and the value is %q", overwrite, got, stored())
	}
	b.press("Review changes")
	b.sees("#review", "- theirs again")
	rejected()
	b.press(b.text("#review .danger"))
	b.seesInWindow("#outcome", "Saved at revision")
	if got := stored(); got != mine {
		b.t.Errorf("the value is %q", got)
	}
	b.press("Undo")
	b.seesInWindow("#outcome", "The change was undone.")
	b.sees("#value pre", "theirs again")
}

// editWithConflictOn is like editWithConflict, where the other client uses the member m.
func (b *tab) editWithConflictOn(m *member, key string) {
	b.t.Helper()
	b.editWithConflict(func(value string) { m.kvctl("put", key, value) }, func() string { return string(m.stored(key).Value) })
}

func TestEditingThroughAFollowerAndWithoutQuorum(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	c, members := startThree(t, func(_ *member, o *oracle.Options) {
		o.Args = append(o.Args, allowEdit, "--election-timeout=5000") // The writes are not retried, so the leader must outlast a stall.
	})
	leader := c.AgreedLeader(0, 1, 2)
	others := c.Others(leader)
	m := members[others[0]]
	members[leader].put("/config", "first")
	b.open(m.page + "/#key=/config")
	b.editWithConflictOn(members[leader], "/config")
	b.press("Delete")
	b.press("Delete this key")
	b.press("Undo")
	b.sees("#outcome", "undone")

	b.press("Edit")
	b.paste(strings.Repeat("later\n", 60))
	c.Kill(leader, others[1])
	b.sees("#health", "NO QUORUM")
	m.waitsFor("key", `{"key":"/none"}`, "its data may be stale")
	b.save()
	b.seesInWindow("#review", "Nothing was changed, because this member has no leader.")
	b.picture("no-quorum")
	members[leader].Restart()
	m.waitsFor("key", `{"key":"/none"}`, "does not exist")
	m.expect("/config", "theirs again")
	m.put("/config", "newest")
	b.press("Save")
	b.seesInWindow("#review", "another client wrote this key") // The rejected save cannot have been applied.
	revision := fmt.Sprint("revision ", m.stored("/config").ModRevision)
	b.sees("#review a", "Open "+revision)
	b.press("Overwrite " + revision)
	b.seesInWindow("#outcome", "Saved")
	b.press("Dismiss")
	b.await("the undo is gone", func() bool { return b.text("#outcome") == "" })
}

// waitsFor repeats a request until the response has a text.
func (m *member) waitsFor(path, request, text string) {
	m.t.Helper()
	testkit.Eventually(m.t, text, func() bool {
		_, response := m.caller().post(path, request)
		return strings.Contains(response, text)
	})
}

func TestEditingWithAClientCertificate(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	valid := testkit.Valid(-time.Hour, time.Hour*24)
	ca := testkit.NewCA(t, valid)
	own := ca.Issue("member", valid)
	m := newMember(t)
	m.page = strings.Replace(m.page, "http", "https", 1)
	plain, secure := "http://"+testkit.FreeAddress(t), "https://"+testkit.FreeAddress(t)
	m.Member = oracle.Start(t, oracle.Kvd(t), oracle.Options{ClientURL: plain, Args: m.args(allowEdit,
		"--client-cert-auth", "--cert-file="+own.CertFile, "--key-file="+own.KeyFile, "--trusted-ca-file="+ca.CertFile,
		"--listen-client-urls="+plain+","+secure)})
	m.put("/app/config", "first")
	m.addWriter("bob")
	m.enableUsers()
	bob := &tls.Config{RootCAs: ca.Pool(), Certificates: []tls.Certificate{ca.Issue("bob").TLS}}
	b.open(newTunnel(t, m.page, bob).page + "/#key=/app/config")
	b.sees("#visitor", "bob on m1")
	b.editWithConflictOn(m, "/app/config")

	b.press("Edit")
	b.paste(strings.Repeat("denied\n", 60))
	b.press("Review changes")
	b.sees("#review", "+ denied")
	m.kvctl("role grant-permission bob --prefix read /app/")
	b.press("Save")
	b.seesInWindow("#review", "Your roles cannot change these keys")
}

func TestEditingWithTheBuiltInCA(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	page, dir := "https://"+testkit.FreeAddress(t), filepath.Join(t.TempDir(), "alice")
	h := oracle.NewHost(t, "one", "allow-ui-edit = true")
	h.CreateCluster()
	h.Stop() // An https URL is valid only once the client URLs use TLS.
	testkit.Must(t, os.WriteFile(h.ConfigFile+".d/ui.toml", fmt.Appendf(nil, "listen-ui-urls = [%q]\n", page), 0o600))
	h.Restart()
	h.MustKvctl("client-certificate", "alice", "--role=root", "--dir="+dir)
	h.MustKvctl("put", "/config", "first")
	files := transport.TLSInfo{CertFile: dir + "/alice.crt", KeyFile: dir + "/alice.key", TrustedCAFile: dir + "/ca.crt"}
	b.open(newTunnel(t, page, testkit.Value(files.ClientConfig())(t)).page + "/#key=/config")
	b.sees("#visitor", "alice on one")
	b.editWithConflict(func(value string) { h.MustKvctl("put", "/config", value) },
		func() string { return strings.TrimSuffix(h.MustKvctl("get", "/config", "--print-value-only"), "\n") })
}

func TestUndoAndRestoreFailAfterAWriteAndADeletion(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit)
	for _, key := range []string{"jobs/a", "jobs/b", "one"} {
		m.put(key, "old")
	}
	writeAndDelete := func(key string) {
		m.put(key, "new")
		m.kvctl("del", key)
	}
	const rejected = "Nothing was changed, because another client has written"
	b.open(m.page + "/#key=one")
	b.press("Delete")
	b.press("Delete this key")
	b.sees("#outcome", "Deleted")
	writeAndDelete("one")
	b.press("Undo")
	b.seesInWindow("#outcome", rejected)
	b.press("Restore this version")
	b.sees("#edit", "No key")
	writeAndDelete("one")
	b.press("Restore")
	b.seesInWindow("#edit", rejected)

	b.search("jobs/")
	b.press("Delete prefix")
	b.enter("[name=confirmation]", "jobs/\r")
	b.sees("#outcome", "Deleted 2 keys")
	b.eval(`history.back()`)
	b.sees("h1", "Delete all keys")
	b.press("Cancel")
	b.sees("#outcome", "Deleted 2 keys")
	b.do(chromedp.Reload())
	b.press("All keys")
	b.press("Your changes in this folder (2)")
	b.sees("#outcome", "jobs/ Deleted 2 keys", "one Deleted")
	b.checkAccessible("changes")
	b.search("jobs/")
	writeAndDelete("jobs/a")
	b.press("Undo")
	b.seesInWindow("#outcome", "writes to 1 of the 2 keys since the deletion, including jobs/a")
	b.picture("undo-rejected")
	if keys := m.kvctl("get --prefix --keys-only", ""); keys != "" {
		t.Fatalf("these keys were restored: %s", keys)
	}
	b.press("Restore the other keys")
	b.seesInWindow("#outcome", "Restored 1 key. Skipped 1")
	if keys := strings.TrimSpace(m.kvctl("get --prefix --keys-only", "")); keys != "jobs/b" {
		t.Errorf("these keys were restored: %s", keys)
	}
}

func TestAKeyIsNotRestoredIfItsLaterWritesAreCompacted(t *testing.T) {
	t.Parallel()
	m := start(t, allowEdit)
	m.put("/key", "old")
	m.kvctl("del /key") // revision 3
	m.put("/key", "new")
	m.kvctl("del /key")
	m.put("/key", "newest") // 6
	m.kvctl("del /key")
	m.kvctl("compaction 6")
	m.caller().gets("restore", `{"key":"/key","source":"6","absent":"3"}`, 410, "it is unknown whether")
	m.caller().gets("restore-prefix", `{"prefix":"/","revision":"3"}`, 410, "can no longer be undone")
	m.caller().gets("restore", `{"key":"/key","source":"6"}`, 400, "")
	m.caller().gets("restore", `{"key":"/key","source":"6","absent":"7"}`, 200, "revision")
}

// The other client sends its put and its deletion together, so that both can fall between the member's check of
// the history and its transaction.
func TestAnUndoThatRacesWithAWriteAndADeletionLeavesNoStaleKey(t *testing.T) {
	t.Parallel()
	m := start(t, allowEdit)
	kv, key := pb.NewKVClient(m.Dial()), []byte("/key")
	reverted := 0
	for round := range 200 {
		m.put("/key", "old")
		deleted := testkit.Value(kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: key}))(t).Header.Revision
		var other sync.WaitGroup
		var put *pb.PutResponse
		var putErr, deleteErr error
		delay := time.Duration(round%20) * 100 * time.Microsecond
		other.Go(func() {
			time.Sleep(delay)
			put, putErr = kv.Put(t.Context(), &pb.PutRequest{Key: key, Value: []byte("new")})
		})
		other.Go(func() {
			time.Sleep(delay)
			_, deleteErr = kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: key})
		})
		status, response := m.caller().post("restore", fmt.Sprintf(`{"key":"/key","source":"%d","absent":"%d"}`, deleted-1, deleted))
		other.Wait()
		testkit.Must(t, putErr)
		testkit.Must(t, deleteErr)
		var restored struct {
			Revision int64 `json:",string"`
		}
		testkit.Must(t, json.Unmarshal([]byte(response), &restored))
		now := testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: key}))(t).Kvs
		cameFirst := status == http.StatusOK && restored.Revision < put.Header.Revision
		failed := status == http.StatusConflict && (len(now) == 0 || string(now[0].Value) == "new")
		if !cameFirst && !failed {
			t.Fatalf("the other put has revision %d, the undo got %d %s, and the key is %v", put.Header.Revision, status, response, now)
		}
		if strings.Contains(response, "reverted") {
			reverted++
		}
	}
	t.Logf("%d undos were reverted", reverted)
}
