package ui

import (
	"os"
	"path/filepath"

	"github.com/chromedp/cdproto/accessibility"
	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// worstContrast computes the lowest WCAG contrast ratio between any text and its background.
const worstContrast = `(() => {
	const luminance = colour => colour.match(/[\d.]+/g).slice(0, 3).map(c => c / 255)
		.map(c => c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4).reduce((sum, c, i) => sum + c * [0.2126, 0.7152, 0.0722][i], 0.05);
	const behind = e => (c => c === 'rgba(0, 0, 0, 0)' ? behind(e.parentElement) : c)(getComputedStyle(e).backgroundColor);
	return Math.min(...[...document.querySelectorAll('body *')].filter(e => e.innerText)
		.map(e => luminance(getComputedStyle(e).color) / luminance(behind(e))).map(r => Math.max(r, 1 / r)));
})()`

// checkAccessible checks the view that is shown: in the dark, in a narrow window, and as it is read aloud.
func (b *tab) checkAccessible(name string) {
	b.t.Helper()
	backgrounds := map[string]bool{}
	for _, scheme := range []string{"dark", "light"} {
		b.scheme(scheme)
		backgrounds[b.eval(`getComputedStyle(document.documentElement).backgroundColor`)] = true
		if b.eval(worstContrast+" >= 4.5") != "true" {
			b.t.Errorf("%s, %s: a contrast is %s", name, scheme, b.eval(worstContrast))
		}
		b.runAxe(name + "-" + scheme)
		b.picture(name + "-" + scheme)
	}
	if len(backgrounds) != 2 {
		b.t.Errorf("%s looks the same in the dark", name)
	}
	b.do(chromedp.EmulateViewport(360, 700))
	if wider := b.eval(`document.documentElement.scrollWidth > innerWidth`); wider != "false" {
		b.t.Errorf("%s does not fit a narrow window", name)
	}
	b.runAxe(name + "-narrow")
	b.picture(name + "-narrow")
	b.do(chromedp.EmulateViewport(windowWidth, windowHeight))

	tree, err := chromedp.Call(b.ctx, accessibility.GetFullAXTree, accessibility.GetFullAXTreeParams{})
	b.must(err)
	roles := map[string]bool{}
	for _, node := range tree.Nodes {
		if node.Ignored || node.Role == nil {
			continue
		}
		role := string(node.Role.Value)
		roles[role] = true
		switch role {
		case `"button"`, `"link"`, `"searchbox"`, `"textbox"`, `"radio"`, `"combobox"`, `"table"`, `"heading"`, `"image"`:
			if node.Name == nil || string(node.Name.Value) == `""` {
				b.t.Errorf("%s: a %s has no name", name, role)
			}
		}
	}
	if !roles[`"main"`] || !roles[`"heading"`] || !roles[`"status"`] {
		b.t.Errorf("%s has only the roles %v", name, roles)
	}
}

// axeCore is the npm package of the accessibility checker.
const axeCore = "axe-core@4.14.2"

// runAxe checks the view with axe-core in the long run.
func (b *tab) runAxe(name string) {
	b.t.Helper()
	if !testkit.IsLong() {
		return
	}
	if b.eval(`'axe' in window`) != "true" {
		script, err := os.ReadFile(filepath.Join(oracle.NodeModules(b.t, axeCore), "axe-core", "axe.min.js"))
		b.must(err)
		_, err = chromedp.Run(b.ctx, chromedp.Evaluate[string](string(script)+";''"))
		b.must(err)
	}
	b.eval(`window.violations = undefined, axe.run({ preload: false }).then(r => r.violations.map(v => v.id + ' ' + v.nodes.map(n => n.target)), e => [e])
		.then(found => { window.violations = found.join('; '); })`)
	b.await("the result of axe-core", func() bool { return b.eval(`window.violations`) != "undefined" })
	if found := b.eval(`window.violations`); found != "" {
		b.t.Errorf("%s: %s", name, found)
	}
}

// picture saves one, if pictures are wanted.
func (b *tab) picture(name string) {
	b.t.Helper()
	if dir := os.Getenv("KVD_TEST_PICTURES"); dir != "" {
		_, err := chromedp.Call(b.ctx, page.BringToFront, cdp.Empty{}) // other tabs are rarely painted
		b.must(err)
		png, err := chromedp.Run(b.ctx, chromedp.FullScreenshot(100))
		b.must(err)
		b.must(os.WriteFile(filepath.Join(dir, name+".png"), png, 0o644))
	}
}
