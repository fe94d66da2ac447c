package ui

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/testkit"
)

const allowEdit = "--allow-ui-edit"

var editViews = []string{"draft", "review", "put", "delete", "restore", "review-prefix", "delete-prefix", "restore-prefix"}

// stored returns a key as root reads it, or nil if it does not exist.
func (m *member) stored(key string) *mvccpb.KeyValue {
	m.t.Helper()
	var response struct{ Kvs []*mvccpb.KeyValue }
	testkit.Must(m.t, json.Unmarshal([]byte(m.kvctl("get -w json", key)), &response))
	return append(response.Kvs, nil)[0]
}

func (m *member) expect(key, value string) {
	m.t.Helper()
	if kv := m.stored(key); kv == nil || string(kv.Value) != value {
		m.t.Errorf("%s is %v, want %q", key, kv, value)
	}
}

func (m *member) grant() string { return strings.Fields(m.kvctl("lease grant 7200"))[1] }

func (m *member) putPod(key string) {
	m.t.Helper()
	m.put(key, string(testkit.Value(os.ReadFile("../../internal/client/browse/testdata/pod.pb"))(m.t)))
}

// addWriter adds a user who may read and write the prefix /app/.
func (m *member) addWriter(name string) {
	m.t.Helper()
	for _, line := range []string{"user add NAME:NAMEsecret", "role add NAME", "user grant-role NAME NAME", "role grant-permission NAME --prefix readwrite /app/"} {
		m.kvctl(strings.ReplaceAll(line, "NAME", name))
	}
}

// openKey follows a link to a key, without reloading the web UI.
func (b *tab) openKey(key string) {
	b.t.Helper()
	b.eval(`location.hash = 'key=' + encodeURIComponent(%s)`, key)
	b.sees("h1", key)
}

func (b *tab) save() {
	b.t.Helper()
	b.press("Review changes")
	b.press("Save")
}

func TestTwoUsersWhoEditOneKeyLoseNothing(t *testing.T) {
	t.Parallel()
	bob := newTab(t)
	m := start(t, allowEdit, "--audit-log=writes")
	lease := m.grant()
	m.kvctl("put /app/config original --lease", lease)
	m.addWriter("bob")
	m.addWriter("carol")
	m.enableUsers()
	bob.open(m.page + "/#key=/app/config")
	bob.signIn("bob", "bobsecret")
	bob.press("Edit")
	bob.enter("[name=value]", "<b>from bob</b>")
	bob.press("Review changes")
	bob.sees("#review", "- original", "+ <b>from bob</b>")

	carol := newTab(t)
	carol.open(m.page)
	carol.signIn("carol", "carolsecret")
	carol.search("/app/")
	carol.press("config")
	carol.press("Edit")
	carol.enter("[name=value]", "from carol")
	carol.save()
	carol.sees("#outcome", "Saved at revision 3.")

	bob.press("Save")
	bob.sees("#edit", "Not saved: another client wrote this key at revision 3", "- from carol", "+ <b>from bob</b>")
	bob.checkAccessible("conflict")
	m.expect("/app/config", "from carol")
	bob.press("Overwrite revision 3")
	bob.sees("#value pre", "<b>from bob</b>")
	bob.sees("#value", lease)

	carol.press("Undo")
	carol.sees("#outcome", "Nothing was changed, because another client has written")
	bob.press("Undo")
	bob.sees("#value pre", "from carol")
	bob.sees("#value", lease)

	bob.press("Sign out")
	bob.signIn("alice", "alicesecret")
	bob.sees("#visitor", "alice")
	bob.openKey("/app/config")
	bob.sees("#value", "Your roles cannot change these keys")
	if got := bob.text(".title button"); got != "" {
		t.Errorf("a user without write permission has the buttons %s", got)
	}
	m.Stop()
	audited := 0
	for line := range strings.Lines(m.Log()) {
		if strings.Contains(line, "audit") && strings.Contains(line, "bob") && strings.Contains(line, "then put") && strings.Contains(line, "127.0.0.1:") {
			audited++
		}
	}
	if audited != 2 || strings.Contains(m.Log(), "from bob") {
		t.Errorf("the audit log has %d of bob's 2 writes, or a value:\n%s", audited, m.Log())
	}
}

func TestPastedBackslashesAreStoredLiterallyOrExplained(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit)
	m.put("/windows", "a=1\r\n")
	m.put("/binary", "\xff")
	b.open(m.link())
	b.sees("#health", "healthy") // Signing in draws the view again.
	paste := func(key, text string) {
		b.openKey(key)
		b.sees("#value", "Version")
		b.press("Edit")
		b.enter("[name=value]", text)
		b.press("Review changes")
	}
	paste("/windows", `a=C:\x86`+"\r"+`b=\\server`)
	b.press("Save")
	b.sees("#outcome", "Saved")
	m.expect("/windows", `a=C:\x86`+"\r\n"+`b=\\server`)

	paste("/binary", `\xff C:\x86 \\server`)
	b.sees("#review", `Saving stores \x86 as the byte 0x86, \\ as one backslash.`)
	b.press("Save")
	b.sees("#outcome", "Saved")
	m.expect("/binary", "\xff C:\x86 \\server")
}

func TestKeysAreCreatedDeletedAndRestored(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit, "--max-txn-ops=2")
	const exact = "\na\r\n\xff\\x41\t\r\n"
	m.put("/app/exact", exact)
	m.put("/app/more", "1")
	b.open(m.link())
	b.search("/app/")
	b.press("exact")
	b.press("Edit")
	b.sees("label:has(:checked)", "Backslashes begin escapes")
	b.eval(`(e => { e.focus(); e.setSelectionRange(e.value.length, e.value.length); })(document.querySelector('[name=value]'))`)
	b.typeKeys("z")
	b.save()
	b.sees("#outcome", "Saved")
	m.expect("/app/exact", exact+"z")
	b.press("1")
	b.press("Restore this version")
	b.press("Restore")
	b.sees("#outcome", "Restored version 1")
	m.expect("/app/exact", exact)

	b.press("/app/")
	b.press("New key")
	b.enter("[name=key]", "/app/<u>new\tvalue")
	b.save()
	b.press("Delete")
	b.press("Delete this key")
	b.sees("main", "Deleted at revision 7", "This key was deleted at revision 7")
	b.checkAccessible("deleted")
	b.press("Undo")
	b.sees("#outcome", "undone")
	m.expect("/app/<u>new", "value")

	b.press("/app/")
	b.press("Delete prefix")
	b.enter("[name=confirmation]", "/app\r")
	b.sees("button:disabled", "Delete 3 keys")
	b.checkAccessible("delete-prefix")
	b.enter("[name=confirmation]", "/app/\r")
	b.sees("main", "Deleted 3 keys at revision 9", "No keys have this prefix")
	b.press("Undo")
	b.sees("#outcome", "Restored 3 keys")
	m.expect("/app/exact", exact)
}

func TestAnExistingKeyAndALostResponseAreExplained(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit)
	m.put("/app/t ", `{"a":1}`)
	b.open(m.link())
	b.press("Keys")
	b.press("New key")
	b.enter("[name=key]", "/app/t \t{broken")
	b.press("Review changes")
	b.sees("#edit", "this key already exists", `- {"a":1}`, "valid JSON, but your text is not")

	// The next save reaches the member, but its response is replaced as a reverse proxy would replace it.
	b.eval(`(original => window.fetch = async (url, options) => {
		const response = await original(url, options);
		if (url !== 'api/put') return response;
		window.fetch = original;
		return new Response('<h1>Gateway Timeout</h1>', { status: 504 });
	})(window.fetch.bind(window))`)
	b.press("Overwrite revision 2")
	b.seesInWindow("#edit", "may or may not have been applied")
	m.expect("/app/t ", "{broken")
	b.press("Overwrite revision 2")
	b.sees("#outcome", "The key already has your text, saved at revision 3.")
	b.sees("#comparison", `- {"a":1}`, "+ {broken")
	b.sees("h1", `/app/t\x20`)
	b.press("/app/")
	b.sees("#keys", `t\x20`)
}

func TestTheReviewNamesTheKeyAndMarksTheChangedCharacters(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit)
	padding := strings.Repeat(`"filler",`, 150)
	m.put("/long", `[`+padding+`1000,"👍🏻",`+padding+`0]`)
	b.open(m.page + "/#key=/long")
	b.press("Edit")
	b.sees(".editor .literal", "1000")
	b.eval(`(e => {
		e.value = e.value.replace('1000', '1700').replace('🏻', '🏿');
		e.dispatchEvent(new Event('input', { bubbles: true }));
	})(document.querySelector('[name=value]'))`)
	b.sees(".editor .literal", "1700")
	b.press("Review changes")
	b.sees("#review", "Changes to /long", "unchanged characters")
	if got := b.text("#review mark"); got != "0 👍🏻 7 👍🏿" {
		t.Errorf("the marked characters are %s", got)
	}
	b.press("Cancel")

	for _, c := range []struct{ typed, shown, note, stored string }{
		{`tools\x64\path`, `tools\\x64\\path`, "stored as you typed it", `tools\x64\path`},
		{`raw\xff`, `raw\xff`, `\xff as the byte 0xff`, "raw\xff"},
		{`k\xff\x2f`, `k\xff/`, `\x2f as the byte 0x2f`, "k\xff/"},
	} {
		b.press("Keys")
		b.press("New key")
		b.enter("[name=key]", c.typed+"\tv")
		b.press("Review changes")
		b.sees("#review", "Create "+c.shown, c.note)
		b.press("Save")
		b.sees("#outcome", "Saved")
		m.expect(c.stored, "v")
	}
}

func TestAVersionFromBeforeTheCompactionIsRestored(t *testing.T) {
	t.Parallel()
	m := start(t, allowEdit)
	m.put("/changed", "gone") // revision 2
	m.put("/changed", "good") // 3
	m.put("/deleted", "good") // 4
	m.put("/other", "")       // 5
	m.kvctl("compaction 5")
	m.put("/changed", "bad") // 6
	m.kvctl("del /deleted")  // 7
	c := m.caller()
	c.gets("restore", `{"key":"/changed","source":"2","revision":"6"}`, 410, "has been compacted")
	c.gets("restore", `{"key":"/changed","source":"3","revision":"6"}`, 200, "revision")
	c.gets("restore", `{"key":"/deleted","source":"4","absent":"7"}`, 200, "revision")
	c.gets("value", `{"key":"/changed","revision":"3"}`, 200, `"Z29vZA=="`)
	m.expect("/changed", "good")
	m.expect("/deleted", "good")
}

func TestAKeyThatWasDeletedLongAgoIsRestoredFromItsAddress(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit, "--unsafe-no-fsync")
	m.put("/old", "good")
	m.kvctl("del /old")
	kv := pb.NewKVClient(m.Dial())
	var writers sync.WaitGroup
	for range 51 { // The web UI looks for a deletion in the last 5000 revisions.
		writers.Go(func() {
			for range 100 {
				if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("/other")}); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	writers.Wait()
	m.caller().gets("key", `{"key":"/old"}`, 404, "does not exist")
	b.open(m.page + "/#key=/old&revision=2")
	b.press("Restore this version")
	b.press("Restore")
	b.sees("#outcome", "Restored version 1")
	m.expect("/old", "good")
}

func TestEditingIsOffByDefault(t *testing.T) {
	t.Parallel()
	m := start(t)
	m.put("/a", "1")
	for _, view := range editViews {
		m.caller().gets(view, `{"key":"/a","revision":"2","source":"1","prefix":"/a","confirmation":"/a"}`, 403, "allow-ui-edit")
	}
	m.expect("/a", "1")
}

func TestTheMemberEnforcesTheRulesOfEditing(t *testing.T) {
	t.Parallel()
	m := start(t, allowEdit)
	c := m.caller()
	m.putPod("/k8s/pod")                            // revision 2
	m.put("/k8s/pod", "plain")                      // 3
	m.putPod("/k8s/live")                           // 4
	m.put("/app/large", strings.Repeat("x", 300e3)) // 5
	for _, request := range [][2]string{
		{"put", `{"key":"/k8s/live","revision":"4","text":"x"}`},
		{"put", `{"key":"/registry/pods/new","text":"x"}`},
		{"put", `{"key":"compact_rev_key","text":"1"}`},
		{"put", `{"key":"/forged","text":"k8s\\x00","escaped":true}`},
		{"delete", `{"key":"/k8s/live","revision":"4"}`},
		{"restore", `{"key":"/k8s/live","revision":"4","source":"1"}`},
		{"restore", `{"key":"/k8s/pod","revision":"3","source":"2"}`},
		{"delete-prefix", `{"prefix":"/","confirmation":"/","revision":"5"}`},
		{"restore-prefix", `{"prefix":"/k8s/","revision":"3"}`},
	} {
		c.gets(request[0], request[1], 403, "belongs to Kubernetes")
	}
	c.gets("draft", `{"key":"/app/large"}`, 413, "kvctl edit /app/large")
	c.gets("put", `{"key":"/app/large","revision":"5","text":"truncated"}`, 413, "cannot be edited")
	c.gets("put", `{"key":"/k8s/pod","text":"a new key"}`, 409, "Nothing was changed")
	c.gets("delete", `{"key":"/k8s/pod","revision":"2"}`, 409, "Nothing was changed")
	c.gets("delete-prefix", `{"prefix":"/app/","confirmation":"/app","revision":"5"}`, 400, "confirmation differs")
	c.gets("delete-prefix", `{"prefix":"","confirmation":"","revision":"5"}`, 400, "")
	c.gets("delete-prefix", `{"prefix":"/app/","confirmation":"/app/","revision":"4"}`, 409, "Nothing was changed")
	c.gets("delete-prefix", `{"prefix":"/app/","confirmation":"/app/","revision":"-1"}`, 409, "Nothing was changed")

	for want, change := range map[int]func(*http.Request){
		http.StatusForbidden:          func(r *http.Request) { r.Header.Set("Origin", "http://other.example") },
		http.StatusMisdirectedRequest: func(r *http.Request) { r.Host = "rebound.example" },
	} {
		r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, m.page+"/api/put", strings.NewReader(`{"key":"/forged"}`)))(t)
		r.Header.Set("Content-Type", "application/json")
		change(r)
		response := testkit.Value(http.DefaultClient.Do(r))(t)
		testkit.Must(t, response.Body.Close())
		if response.StatusCode != want {
			t.Errorf("a request from another site got %d, want %d", response.StatusCode, want)
		}
	}
	if status := testkit.Value(pb.NewMaintenanceClient(m.Dial()).Status(t.Context(), &pb.StatusRequest{}))(t); status.Header.Revision != 5 {
		t.Fatalf("a rejected request has written: %v", status.Header)
	}

	lease := m.grant()
	m.kvctl("put /tmp/leased 1 --lease", lease) // 6
	m.put("/tmp/again", "old")                  // 7
	m.put("/tmp/gone", "old")                   // 8
	c.gets("delete-prefix", `{"prefix":"/tmp/","confirmation":"/tmp/","revision":"8"}`, 200, `"count":3`)
	m.put("/tmp/again", "new")
	m.kvctl("lease revoke", lease)
	c.gets("restore", `{"key":"/tmp/leased","source":"6","absent":"9"}`, 410, "its lease has ended")
	c.gets("restore-prefix", `{"prefix":"/tmp/","revision":"9","partial":true}`, 200, `{"restored":1,"skipped":2}`)
	m.expect("/tmp/again", "new")

	m.addWriter("bob")
	m.enableUsers()
	m.kvctl("role limit bob keys=2 --prefix /app/")
	alice, bob := c.signedIn(`{"user":"alice","password":"alicesecret"}`), c.signedIn(`{"user":"bob","password":"bobsecret"}`)
	for _, view := range editViews {
		const request = `{"key":"%[1]s","revision":"5","source":"1","prefix":"%[1]s","confirmation":"%[1]s"}`
		alice.gets(view, fmt.Sprintf(request, "/app/large"), 403, "Your roles cannot change")
		bob.gets(view, fmt.Sprintf(request, "/tmp/gone"), 403, "Your roles cannot change")
	}
	bob.gets("keys", `{}`, 200, `"creatable":true`)
	if status, response := alice.post("keys", `{}`); status != 200 || strings.Contains(response, "creatable") {
		t.Errorf("a user who can write nothing got %d %s", status, response)
	}
	bob.gets("put", `{"key":"/app/second"}`, 200, "revision")
	bob.gets("put", `{"key":"/app/third"}`, 422, "limit")
	memberID := testkit.Value(pb.NewMaintenanceClient(m.dialSocket()).Status(t.Context(), &pb.StatusRequest{}))(t).Header.MemberId
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: memberID, Alarm: pb.AlarmType_NOSPACE}
	testkit.Value(pb.NewMaintenanceClient(m.dialSocket()).Alarm(t.Context(), alarm))(t)
	root := c.signedIn(`{"user":"root","password":"rootsecret"}`)
	root.gets("put", `{"key":"/full"}`, 422, "database space exceeded")
	root.gets("cluster", `{}`, 200, `"verdict":"writes-refused"`)
}
