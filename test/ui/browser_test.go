package ui

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"

	"kvd/internal/testkit"
)

var ownAddress = regexp.MustCompile(`^http://127\.0\.0\.1:\d+/((third_party/[a-z/-]+|[a-z]+)\.(js|css|svg)|api/[a-z-]+)?$`)

// The viewport size, as on a small laptop.
const windowWidth, windowHeight = 1280, 720

var endBrowser = func() {}

// browser is the one that all tests share; nil: there is none.
var browser = sync.OnceValues(func() (context.Context, error) {
	path, err := exec.LookPath(cmp.Or(os.Getenv("KVD_TEST_CHROMIUM"), "chromium"))
	if err != nil {
		return nil, nil
	}
	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.ExecPath(path), chromedp.DisableGPU,
		chromedp.Flag("disable-quic", true), chromedp.Flag("disable-component-update", true), chromedp.Flag("no-proxy-server", true),
		chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"))
	if os.Geteuid() == 0 { // it does not start otherwise
		options = append(options, chromedp.NoSandbox)
	}
	allocator, release := chromedp.NewExecAllocator(context.Background(), options...)
	ctx, cancel := chromedp.NewContext(allocator)
	endBrowser = func() { cancel(); release() }
	return ctx, chromedp.Do(ctx)
})

func TestMain(m *testing.M) {
	m.Run()
	endBrowser()
}

// tab is one of the browser's. A test fails if a script in it throws, or if it asks for an address
// with anything in it but the page's own names.
type tab struct {
	t   *testing.T
	ctx context.Context

	mu       sync.Mutex
	requests []string
	thrown   []string
}

func newTab(t *testing.T) *tab {
	t.Helper()
	shared := testkit.Value(browser())(t)
	if shared == nil {
		t.Skip("there is no chromium")
	}
	ctx, cancel := chromedp.NewContext(shared)
	b := &tab{t: t, ctx: ctx}
	b.must(chromedp.Listen(ctx, b.recordEvent))
	t.Cleanup(func() {
		cancel()
		b.mu.Lock()
		defer b.mu.Unlock()
		for _, thrown := range b.thrown {
			t.Error("a script threw", thrown)
		}
		for _, url := range b.requests {
			if !ownAddress.MatchString(url) {
				t.Error("the page asked for", url)
			}
		}
	})
	b.do(chromedp.EmulateViewport(windowWidth, windowHeight))
	return b
}

func (b *tab) recordEvent(event any) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch e := event.(type) {
	case *network.EventRequestWillBeSent:
		if !strings.HasPrefix(e.Request.URL, "data:") { // the browser's own icons
			b.requests = append(b.requests, e.Request.URL)
		}
		if referrer, _ := e.Request.Headers["Referer"].(string); referrer != "" {
			b.requests = append(b.requests, referrer)
		}
	case *runtime.EventExceptionThrown:
		text, _ := json.Marshal(e.ExceptionDetails)
		b.thrown = append(b.thrown, string(text))
	}
}

func (b *tab) must(err error) {
	b.t.Helper()
	testkit.Must(b.t, err)
}

func (b *tab) do(steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, testkit.Timeout)
	defer cancel()
	b.must(chromedp.Do(ctx, steps...))
}

// open reloads the page at an address, even if only the fragment differs.
func (b *tab) open(url string) {
	b.t.Helper()
	b.do(chromedp.Navigate("about:blank"), chromedp.Navigate(url))
}

// eval returns the value of a script as text. Each %s in it is an argument, as a literal.
func (b *tab) eval(script string, args ...any) string {
	b.t.Helper()
	for i, arg := range args {
		args[i], _ = json.Marshal(arg)
	}
	text, err := chromedp.Run(b.ctx, chromedp.Evaluate[string]("String("+fmt.Sprintf(script, args...)+")"))
	b.must(err)
	return text
}

// text returns what can be read in the elements of a selector, with single spaces between the words.
func (b *tab) text(selector string) string {
	b.t.Helper()
	return strings.Join(strings.Fields(b.eval(`[...document.querySelectorAll(%s)].map(e => e.innerText).join(' ')`, selector)), " ")
}

func (b *tab) await(what string, holds func() bool) {
	b.t.Helper()
	held := false
	defer func() {
		if !held {
			b.t.Log("the page has:", b.text("body"))
		}
	}()
	testkit.Eventually(b.t, what, holds)
	held = true
}

// sees waits until the elements of a selector show all of the texts.
func (b *tab) sees(selector string, texts ...string) {
	b.t.Helper()
	for _, want := range texts {
		b.await(selector+" shows "+want, func() bool { return strings.Contains(b.text(selector), want) })
	}
}

// seesInWindow waits until the innermost element within a selector that shows a text lies wholly inside the window.
// It does not scroll.
func (b *tab) seesInWindow(selector, text string) {
	b.t.Helper()
	b.await(selector+" shows "+text+" inside the window", func() bool {
		return b.eval(`((selector, text) => {
			const shows = e => e.checkVisibility() && e.innerText?.replace(/\s+/g, ' ').includes(text);
			const box = [...document.querySelectorAll(selector + ',' + selector + ' *')].findLast(shows)?.getBoundingClientRect();
			return box?.height > 1 && box.top >= 0 && box.left >= 0 && box.bottom <= innerHeight && box.right <= innerWidth;
		})(%s, %s)`, selector, text) == "true"
	})
}

// doubleClick waits for a button with a text, scrolls to it, and clicks the same point twice. It calls between after the first click.
func (b *tab) doubleClick(text string, between func()) {
	b.t.Helper()
	var at struct{ X, Y float64 }
	b.await("a button "+text, func() bool {
		return json.Unmarshal([]byte(b.eval(`(e => e && (e.scrollIntoView({ block: 'nearest' }), JSON.stringify(e.getBoundingClientRect())))(
			[...document.querySelectorAll('button')].find(e => e.textContent === %s && !e.disabled && e.checkVisibility()))`, text)), &at) == nil
	})
	b.do(chromedp.MouseClickXY(at.X+8, at.Y+8))
	between()
	b.do(chromedp.MouseClickXY(at.X+8, at.Y+8, chromedp.ClickCount(2)))
}

// press waits for a button or a link with a text, and presses it by the keyboard.
func (b *tab) press(text string) {
	b.t.Helper()
	b.await("a button "+text, func() bool {
		return b.eval(`[...document.querySelectorAll('a, button, summary')].some(e => e.textContent === %s && !e.disabled && (e.focus(), document.activeElement === e))`, text) == "true"
	})
	b.do(chromedp.KeyEvent("\r"))
}

// enter types into a field, in place of what it has.
func (b *tab) enter(selector, keys string) {
	b.t.Helper()
	b.await(selector, func() bool {
		return b.eval(`(e => e && (e.focus(), e.value = '', true))(document.querySelector(%s))`, selector) == "true"
	})
	b.do(chromedp.KeyEvent(keys))
}

// typeKeys types into the element that has the focus.
func (b *tab) typeKeys(keys string) {
	b.t.Helper()
	b.do(chromedp.KeyEvent(keys))
}

func (b *tab) signIn(user, password string) {
	b.t.Helper()
	b.enter("[name=user]", user+"\t"+password+"\r")
}

// search shows the keys that begin with a prefix.
func (b *tab) search(prefix string) {
	b.t.Helper()
	b.press("Keys")
	b.press("Go to prefix")
	b.enter("[name=prefix]", prefix+"\r")
}

func (b *tab) scheme(name string) {
	b.t.Helper()
	_, err := chromedp.Call(b.ctx, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{
		Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: name}},
	})
	b.must(err)
}
