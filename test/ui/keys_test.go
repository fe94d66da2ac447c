package ui

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/test/oracle"
)

func (m *member) put(key, value string) {
	m.t.Helper()
	if _, err := pb.NewKVClient(m.Dial()).Put(m.t.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte(value)}); err != nil {
		m.t.Fatal(err)
	}
}

func TestAHundredThousandKeysAreShownAPageAtATime(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, "--max-txn-ops=5000")
	kv := pb.NewKVClient(m.Dial())
	for from := 0; from < 100_000; from += 5000 {
		txn := &pb.TxnRequest{}
		for i := range 5000 {
			put := &pb.PutRequest{Key: fmt.Appendf(nil, "/jobs/%06d", from+i), Value: []byte("waiting")}
			txn.Success = append(txn.Success, oracle.Op(put))
		}
		if _, err := kv.Txn(t.Context(), txn); err != nil {
			t.Fatal(err)
		}
	}
	m.put("cache:eu:1", "")
	m.put("cache:us:1", "")
	b.open(m.link())
	b.press("Keys")
	b.sees("#keys", "/jobs/ 100,000 1.9 MB cache:eu:1")
	b.checkAccessible("keys")
	b.press("/jobs/")
	b.sees("#keys", "000000", "000099", "Next page")
	b.press("Next page")
	b.sees("#keys", "size 000100", "000199", "First page")
	if rows := b.eval(`document.querySelectorAll('#keys tbody tr').length`); rows != "100" {
		t.Errorf("a page has %s rows", rows)
	}
	b.eval(`history.back()`)
	b.sees("#keys", "size 000000")
	b.search("/jobs/09999")
	b.sees("#keys", "size 099990", "099999")

	b.press("Live changes")
	b.sees("#changes", "Watching.")
	m.put("/elsewhere", "")
	m.put("/jobs/099999", "done")
	m.put("/jobs/09999x", "new")
	m.kvctl("del /jobs/099990")
	b.sees("#changes", "seen /jobs/099990 deleted", "/jobs/09999x created", "/jobs/099999 changed")
	if strings.Contains(b.text("#changes"), "elsewhere") {
		t.Error("a change beside the prefix is shown")
	}
	b.press("/jobs/099990")
	b.sees("#value pre", "waiting")

	b.search("/jobs/")
	b.press("Live changes")
	b.sees("#changes", "Watching.")
	m.kvctl("del --prefix /jobs/")
	b.sees("#changes", "Some changes were skipped")
	b.press("Keys")
	b.enter("[name=separator]", ":\r")
	b.press("cache:")
	b.sees("#keys", "eu: 1", "us: 1")
}

func TestAKeyIsShownWithItsLeaseAndItsPast(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t)
	for i := range 24 {
		m.put("/config", fmt.Sprintf(`{"name":"shop","replicas":%d,"ports":[80,443]}`, i+1))
	}
	lease := strings.Fields(m.kvctl("lease grant 7200"))[1]
	m.kvctl("put /config --lease", lease, `{"name":"shop","replicas":25,"ports":[80,443],"paused":true}`)
	m.kvctl("compaction 4")
	pod, err := os.ReadFile("../../internal/browse/testdata/pod.pb")
	b.must(err)
	m.put("/pod", string(pod))

	b.open(m.link())
	b.press("Keys")
	b.press("/config")
	b.sees("#value", "25, written at revision 26", "created at revision 2", lease, "minutes left of 2 hours", `{ "name": "shop", "replicas": 25,`)
	b.sees("#comparison del", `- "replicas": 24, - ]`)
	b.sees("#comparison ins", `+ "replicas": 25, + ], + "paused": true`)
	b.checkAccessible("key")
	for format, want := range map[string]string{"YAML": "replicas: 25 ports: - 80", "text": `"replicas":25,`, "hex": "00000000 7b 22 6e"} {
		b.press(format)
		b.sees("#value pre", want)
	}
	b.press("YAML")
	b.press("Older versions")
	b.sees("#past", "Older versions have been compacted")
	b.eval(`document.querySelector('[aria-label="version 3 on the left"]').focus()`)
	b.do(chromedp.KeyEvent(" "))
	b.sees("#comparison del", "- replicas: 3")
	b.press("3")
	b.sees("#value", "3, written at revision 4", "lease none")

	b.press("back to the keys")
	b.press("/pod")
	b.sees("#value", "A Kubernetes object", "kind: Pod metadata: name: web-0000", "image: web:1")
	b.checkAccessible("pod")
}

func TestKeysAndValuesMadeOfHTMLStayText(t *testing.T) {
	t.Parallel()
	const (
		folder = `<img src=x onerror="document.title='ran'">`
		script = `<script>document.title='ran'</script><b>hush</b>`
	)
	b := newTab(t)
	m := start(t)
	b.open(m.link())
	b.press("Keys")
	b.press("Live changes")
	b.sees("#changes", "Watching.")
	m.put(folder+"/<u>hush", "<h1>old</h1>")
	m.put(folder+"/<u>hush", script)
	m.put("\x00\xff\u202e\\", "\x00")
	b.sees("#changes", folder)
	inert := func() {
		t.Helper()
		if got := b.eval(`[document.querySelectorAll('main :is(img, script, b, u)').length, location.href, document.title]`); !strings.HasSuffix(got, "/,Keys · m1 · kvd") || got[0] != '0' {
			t.Errorf("elements, address and title: %s", got)
		}
	}
	inert()
	b.press("Keys")
	b.press(folder + "/")
	b.sees("#keys", folder, "<u>hush")
	inert()
	b.press("<u>hush")
	b.sees("#value pre", script)
	b.sees("#comparison", "<h1>old</h1>", script)
	inert()
	b.search(`\x00\xff`)
	b.press(`\x00\xff\xe2\x80\xae\\`)
	b.sees("#value pre", "00000000 00 |.|")

	if got := b.eval(`(() => { try { document.body.innerHTML = '<b>' } catch (e) { return e.name } })()`); got != "TypeError" {
		t.Errorf("a script that takes text for HTML: %s", got)
	}
	entries, err := chromedp.Run(b.ctx, chromedp.NavigationEntries())
	b.must(err)
	for _, e := range entries.Entries {
		if e.URL != "about:blank" && !ownAddress.MatchString(e.URL) || strings.Contains(e.Title, "hush") {
			t.Errorf("the history has %s, %s", e.URL, e.Title)
		}
	}
}
