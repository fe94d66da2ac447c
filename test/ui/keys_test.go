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
	b.sees("#keys", "/jobs/ 100,000 keys 1.9 MB cache:eu:1")
	b.checkAccessible("keys")
	b.press("/jobs/")
	b.sees("#keys", "000000", "000099", "Next page")
	b.press("Next page")
	b.sees("#keys", "Size 000100 waiting", "000199")
	if rows := b.eval(`document.querySelectorAll('#keys tbody tr').length`); rows != "100" {
		t.Errorf("a page has %s rows", rows)
	}
	b.press("Next page")
	b.sees("#keys", "Size 000200", "First page")
	b.press("Previous page")
	b.sees("#keys", "Size 000100")
	b.press("000190")
	b.sees("#value pre", "waiting")
	b.eval(`history.back()`)
	b.await("the link that was followed, in view and with the focus", func() bool {
		return b.eval(`(e => e.textContent === '000190' && scrollY > 0 && e.getBoundingClientRect().top < innerHeight)(document.activeElement)`) == "true"
	})
	b.enter("[name=filter]", "98765") // The filter covers all pages.
	b.sees("#keys", "Size 098765 waiting")
	b.open(b.eval(`location.href`))
	b.sees("#keys", "Size 098765 waiting")
	b.search("/jobs/09999")
	b.sees("#keys", "Size 099990", "099999")

	b.press("Live changes")
	b.sees("#changes", "Watching.")
	m.put("/elsewhere", "")
	m.put("/jobs/099999", "done")
	m.put("/jobs/09999x", "new")
	m.kvctl("del /jobs/099990")
	b.sees("#changes", "Seen /jobs/099990 deleted", "/jobs/09999x created", "/jobs/099999 changed")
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
	b.press("Go to prefix")
	b.enter("[name=separator]", ":\r")
	b.press("cache:")
	b.sees("#keys", "eu: 1", "us: 1")
}

func TestKeyIsShownWithItsLeaseAndHistory(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t)
	for i := range 24 {
		m.put("/config", fmt.Sprintf(`{"name":"shop","replicas":%d,"ports":[80,443]}`, i+1))
	}
	lease := strings.Fields(m.kvctl("lease grant 7200"))[1]
	m.kvctl("put /config --lease", lease, `{"name":"shop","replicas":25,"ports":[80,443],"paused":true}`)
	m.kvctl("compaction 4")
	pod, err := os.ReadFile("../../internal/client/browse/testdata/pod.pb")
	b.must(err)
	m.put("/pod", string(pod))

	b.open(m.link())
	b.press("Keys")
	b.press("/config")
	b.sees("#value", "25, written at revision 26", "Created at revision 2", lease, "minutes left of 2 hours", `{ "name": "shop", "replicas": 25,`)
	b.sees("#comparison del", `- "replicas": 24, - ]`)
	b.sees("#comparison ins", `+ "replicas": 25, + ], + "paused": true`)
	b.checkAccessible("key")
	for format, want := range map[string]string{"YAML": "replicas: 25 ports: - 80", "Text": `"replicas":25,`, "Hex": "00000000 7b 22 6e"} {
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
	b.sees("#value", "3, written at revision 4", "Lease none")

	b.press("All keys")
	b.press("/pod")
	b.sees("#value", "A Kubernetes object", "kind: Pod metadata: name: web-0000", "image: web:1")
	b.checkAccessible("pod")
}

func TestFoldersAndKeysOpenFromTheirAddresses(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t)
	m.put("hush &#%+?=\xff/山田", "found")
	b.open(m.page + "/#view=keys")
	for _, want := range []string{"山田 found", "Version 1"} {
		b.await("a link", func() bool { return b.text("#keys a") != "" })
		b.open(b.eval(`document.querySelector('#keys a').href`))
		b.sees("main", want)
	}
	b.sees("#state", "healthy")
	const dataFirst = `(top => top('#value pre') < 200 && top('#value pre') < top('#value dl'))(
		selector => document.querySelector(selector).getBoundingClientRect().top)`
	if b.eval(dataFirst) != "true" {
		t.Error("the value is not at the top of its view")
	}
	for _, address := range []string{"#view=delete", "#view=constructor", "#="} {
		b.open(m.page + "/" + address)
		b.sees("h1", "Cluster")
	}
	if m.Stop(); strings.Contains(m.Log(), "hush") {
		t.Errorf("the log has a key:\n%s", m.Log())
	}
}

func TestValuesAreColoredButCopiedAndDownloadedExactly(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t)
	values := map[string]string{
		"/json": `{"port":80,"host":"a"}`, "/yaml": "# note\nport: 80\nhost: 'a'\n",
		"/large": "\ufeffa\r\n" + strings.Repeat(strings.Repeat("x", 999)+"\n", 270), "/binary": "\x00\xff",
	}
	b.open(m.page)
	b.sees("#state", "healthy")
	// The browser's clipboard and downloads are shared with other tests and with the host.
	b.eval(`(navigator.clipboard.writeText = async text => { window.got = new TextEncoder().encode(text); },
		URL.createObjectURL = blob => void blob.arrayBuffer().then(bytes => { window.got = new Uint8Array(bytes); }),
		HTMLAnchorElement.prototype.click = () => {})`)
	for key, value := range values {
		m.put(key, value)
		b.openKey(key)
		buttons := []string{"Download", "Copy"}
		switch key {
		case "/binary":
			buttons = buttons[:1]
		case "/json", "/yaml":
			b.sees("#value .line:nth-child(2) .name", "port")
			b.sees("#value .line:nth-child(2) .literal", "80")
			b.sees("#value .line:nth-child(3) .string", "a")
		}
		for _, button := range buttons {
			b.eval(`window.got = null`)
			b.press(button)
			b.await("the bytes", func() bool { return b.eval(`got !== null`) == "true" })
			if got := b.eval(`Array.from(got, n => n.toString(16).padStart(2, '0')).join('')`); got != fmt.Sprintf("%x", value) {
				t.Errorf("%s of %s gives %.40s", button, key, got)
			}
		}
	}
}

func TestPreviewsAreBounded(t *testing.T) {
	t.Parallel()
	m := start(t)
	m.put("/long", strings.Repeat("山", 1000))
	m.put("/large", strings.Repeat("x", 100e3))
	m.put("/lines", "a\r\n  b\u202e")
	m.put("/binary", "\xff")
	m.putPod("/pod")
	for filter, want := range map[string]string{
		"LONG": `"preview":"` + strings.Repeat("山", 53) + `…"`, "large": `"kind":"large value"`, "lines": `"preview":"a b\\xe2\\x80\\xae"`,
		"binary": `"kind":"binary"`, "pod": `"kind":"Kubernetes object"`, "nothing": `"entries":[]`,
	} {
		m.caller().gets("keys", `{"filter":"`+filter+`"}`, 200, want)
	}
}

func TestHTMLInKeysAndValuesIsShownAsText(t *testing.T) {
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
		if got := b.eval(`[document.querySelectorAll('main :is(img, script, b, u)').length, document.title]`); got != "0,Keys · m1 · kvd" {
			t.Errorf("elements and title: %s", got)
		}
	}
	inert()
	b.press("Keys")
	b.press(folder + "/")
	b.sees("h1", folder)
	b.sees("#keys", "<u>hush", script)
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
		sent, _, _ := strings.Cut(e.URL, "#")
		if sent != "about:blank" && !ownAddress.MatchString(sent) || strings.Contains(e.Title, "hush") {
			t.Errorf("the history has %s, %s", e.URL, e.Title)
		}
	}
}
