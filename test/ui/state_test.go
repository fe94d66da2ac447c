package ui

import (
	"fmt"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestEscapesInValuesAreAVisibleChoice(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit)
	b.open(m.page)
	b.sees("#state", "healthy")
	for i, c := range []struct {
		before, typed string
		toggle        bool
		note, stored  string
	}{
		{"plain", `a\xffb`, false, `Saving stores \xff as the byte 0xff`, "a\xffb"},
		{"plain", `[^\x00-\x7f]`, false, "clear “Backslashes begin escapes”", "[^\x00-\x7f]"},
		{"plain", `a\xffb`, true, "stored as you typed them", `a\xffb`},
		{"a\r\n", `\x00\\` + "\n", false, `\\ as one backslash`, "\x00\\\r\n"},
		{`a\xffb`, `a\xffbc`, false, "stored as you typed them", `a\xffbc`},
		{`a\xffb`, `a\xffb`, true, "each backslash is shown twice", "a\xffb"},
		{"{}", `{"dir":"C:\\x86\\bin"}`, false, "22 bytes", `{"dir":"C:\\x86\\bin"}`},
		{"plain", `D:\x86`, false, "stored as you typed them", `D:\x86`},
	} {
		key := fmt.Sprint("/key", i)
		m.put(key, c.before)
		b.openKey(key)
		b.press("Edit")
		b.paste(c.typed)
		if c.toggle {
			b.eval(`document.querySelector('[name=escapes]').click()`)
		}
		b.press("Review changes")
		b.sees("#review", c.note, fmt.Sprintf("has %d bytes", len(c.stored)))
		b.picture(fmt.Sprint("escapes", i))
		b.press("Save")
		b.sees("#outcome", "Saved")
		m.expect(key, c.stored)
	}
	b.press("Keys")
	b.press("New key")
	b.enter("[name=key]", "/new\t"+`a\xffb`)
	b.save()
	b.sees("#outcome", "Saved")
	m.expect("/new", "a\xffb")
}

func TestDifferencesAndMissingKeysAreDescribedTruthfully(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit)
	m.put("a b", "space") // revision 2
	m.put("a+b", `{"a":1,"b":2}`)
	m.put("a+b", `{"a":1, "b":2}`)
	b.open(m.page + "/#key=a+b&revision=2")
	b.sees("#value", "The key did not exist at revision 2.")
	b.press("Show the latest")
	b.sees("#comparison", `- {"a":1,"b":2}`, `+ {"a":1, "b":2}`)
	b.press("1")
	b.press("Restore this version")
	b.sees("#edit", `- {"a":1, "b":2}`, `+ {"a":1,"b":2}`)
	b.press("Keys")
	b.press("a b")
	b.open(b.eval(`location.href`))
	b.sees("#value pre", "space")
}

func TestDraftsAreAnnouncedAndCanBeDiscarded(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit)
	m.put("app/config", "first")
	b.open(m.page + "/#key=app/config")
	b.press("Edit")
	b.enter("[name=value]", "draft")
	b.press("Keys")
	b.seesInWindow("#pending", "You have an unsaved draft of app/config.")
	m.put("app/config", "second")
	b.press("Continue editing")
	b.seesInWindow("#edit", "This is your unsaved draft, not the current value.")
	b.press("Review changes")
	b.sees("#review", "- second", "+ draft", "Overwrite revision 3")
	b.checkAccessible("draft")
	b.press("Discard draft")
	b.sees(".editor", "second")

	b.enter("[name=value]", "draft")
	m.kvctl("del app/config")
	b.search("app/")
	b.press("New key")
	b.enter("[name=key]", "app/new\tnew draft")
	b.press("Keys")
	b.press("New key")
	b.sees("#pending", "draft of app/config.", "draft of the new key app/new.")
	b.sees("#edit", "Review changes")
	if got := b.text(".editor"); got != "" {
		t.Errorf("a new key in another folder begins with %q", got)
	}
	b.press("Discard draft")
	b.press("Discard draft")
	if b.eval(`dispatchEvent(new Event('beforeunload', { cancelable: true }))`) != "true" {
		t.Error("reloading prompts without a draft")
	}
}

func TestBackReturnsToLaterPagesOfMatchesAndVersions(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, "--max-txn-ops=400", "--unsafe-no-fsync")
	txn := &pb.TxnRequest{}
	for i := range 350 {
		txn.Success = append(txn.Success, oracle.Op(&pb.PutRequest{Key: fmt.Appendf(nil, "job%03d", i)}))
	}
	testkit.Value(pb.NewKVClient(m.Dial()).Txn(t.Context(), txn))(t)
	for i := range 45 {
		m.put("config", fmt.Sprint("job ", i+1))
	}
	b.open(m.page + "/#view=search")
	b.enter("[name=text]", "JOB\r")
	b.sees("#matches", "config 12 B job 45", "job000 6 B in the name", "100 matches so far")
	b.picture("search")
	b.press("More matches")
	b.press("More matches")
	b.press("job250")
	b.sees("h1", "job250")
	b.eval(`history.back()`)
	b.sees("#matches", "300 matches so far")
	b.seesInWindow("#matches", "job250")

	b.press("config")
	b.press("Older versions")
	b.press("Older versions")
	b.await("version 3", func() bool {
		return b.eval(`(e => e && (e.click(), true))(document.querySelector('[aria-label="version 3 on the left"]'))`) == "true"
	})
	b.press("2")
	b.sees("#value pre", "job 2")
	b.eval(`history.back()`)
	b.sees("#comparison", "- job 3 + job 45")
}

func TestSigningOutClearsTheTabEvenIfTheMemberIsUnreachable(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit)
	m.put("/app/hush", "first")
	m.enableUsers()
	tn := newTunnel(t, m.page, nil)
	b.open(tn.page + "/#key=/app/hush")
	b.signIn("root", "rootsecret")
	b.press("Edit")
	b.paste("second")
	b.save()
	b.sees("#outcome", "Saved")
	b.press("Edit")
	b.paste("hush")
	b.press("Keys")
	b.enter("[name=filter]", "hush")
	b.press("Search")
	b.enter("[name=text]", "hush\r")
	b.sees("#matches", "1 match")

	other := newTab(t)
	other.open(tn.page)
	other.sees("h1", "Sign in")
	other.eval(`sessionStorage.session = %s`, b.eval(`sessionStorage.session`))
	other.open(tn.page)
	other.sees("#visitor", "root")

	tn.closed.Store(true)
	b.press("Sign out")
	other.sees("h1", "Sign in")
	b.seesInWindow("#health", "This tab is signed out, but the member has not confirmed it.")
	b.signIn("root", "rootsecret")
	b.seesInWindow("#sign-in", "The member does not respond")
	b.checkAccessible("signed-out")
	expectCleared := func() {
		t.Helper()
		const held = `JSON.stringify([history.state, location.href, { ...sessionStorage }, document.body.innerText])`
		if got := b.eval(held); strings.Contains(got, "hush") {
			t.Errorf("the tab holds %s", got)
		}
	}
	expectCleared()
	tn.closed.Store(false)
	b.do(chromedp.Reload())
	b.signIn("root", "rootsecret")
	b.sees("h1", "Cluster")
	for range 6 {
		b.eval(`window.moved = false, addEventListener('popstate', () => { window.moved = true; }, { once: true }), history.back()`)
		b.await("the previous entry", func() bool { return b.eval(`moved`) == "true" })
		expectCleared()
	}
}

func TestAnotherUserDoesNotInheritTheTabOfAnEndedSession(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t)
	m.addWriter("bob")
	m.enableUsers()
	b.open(m.page + "/#view=search")
	b.signIn("bob", "bobsecret")
	b.enter("[name=text]", "hush\r")
	b.sees("#matches", "No keys match")
	m.kvctl("user delete bob")
	b.eval(`document.querySelector('main form')?.requestSubmit()`)
	b.sees("h1", "Sign in")
	b.signIn("alice", "alicesecret")
	b.sees("h1", "Cluster")
}

func TestALateResponseDoesNotReplaceANewerView(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit)
	m.put("/key", "first")
	tn := newTunnel(t, m.page, nil)
	b.open(tn.page + "/#key=/key")
	deleteAndSearch := func() {
		release := tn.withhold("delete", func() { b.press("Delete this key") })
		b.sees("button:disabled", "Delete this key")
		b.press("Search")
		b.enter("[name=text]", "typed")
		release()
	}
	b.press("Delete")
	deleteAndSearch()
	b.await("the response", func() bool { return strings.Contains(b.eval(`sessionStorage.memory`), "Deleted") })
	if got := b.eval(`document.querySelector('[name=text]')?.value`); got != "typed" {
		t.Fatalf("the search has %s", got)
	}
	b.openKey("/key")
	b.press("Undo")
	b.sees("#outcome", "undone")

	b.press("Delete")
	b.sees("#edit", "first")
	m.put("/key", "second")
	deleteAndSearch()
	b.seesInWindow("#pending", "Delete this key (/key): Nothing was changed")
	b.checkAccessible("late")
}
