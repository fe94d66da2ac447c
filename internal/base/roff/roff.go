// Package roff writes man pages in the format that man(7) describes.
package roff

import (
	"fmt"
	"strings"
)

// Page builds a man page. The zero value is an empty page.
type Page struct{ b strings.Builder }

// String returns the source of the page.
func (p *Page) String() string { return p.b.String() }

// Title writes the title line. source names the software that the page belongs to, and may be
// empty. The line has no date, so that the output is reproducible.
func (p *Page) Title(name string, section int, source string) {
	fmt.Fprintf(&p.b, ".TH %s %d", quote(name), section)
	if source != "" {
		fmt.Fprintf(&p.b, ` "" %s`, quote(source))
	}
	p.b.WriteString("\n")
}

// Section starts a section. markup is its first paragraph, and may be empty. It must already be
// escaped.
func (p *Page) Section(title, markup string) {
	fmt.Fprintf(&p.b, ".SH %s\n", quote(title))
	if markup != "" {
		p.b.WriteString(markup + "\n")
	}
}

// Paragraph writes a further paragraph. markup must already be escaped.
func (p *Page) Paragraph(markup string) { p.b.WriteString(".PP\n" + markup + "\n") }

// Verbatim writes an indented block whose lines are not filled.
func (p *Page) Verbatim(text string) { p.Paragraph(".RS\n.nf\n" + Escape(text) + "\n.fi\n.RE") }

// Item writes a term in bold, and its description.
func (p *Page) Item(term, text string) { p.Tagged(Bold(strings.TrimSpace(term)), text) }

// Tagged is like Item, but its tag must already be escaped.
func (p *Page) Tagged(tag, text string) { fmt.Fprintf(&p.b, ".TP\n%s\n%s\n", tag, Escape(text)) }

// Bold returns the markup for text in bold.
func Bold(text string) string { return `\fB` + Escape(text) + `\fR` }

// Escape escapes text so that roff prints it literally.
func Escape(text string) string {
	text = strings.NewReplacer(`\`, `\e`, "-", `\-`, "'", `\(aq`, "`", `\(ga`, "^", `\(ha`, "~", `\(ti`).Replace(text)
	lines := strings.Split(text, "\n")
	for i, line := range lines {
		if strings.HasPrefix(line, ".") {
			lines[i] = `\&` + line
		}
	}
	return strings.Join(lines, "\n")
}

func quote(text string) string { return `"` + Escape(text) + `"` }
