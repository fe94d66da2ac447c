package browse

import (
	"bytes"
	"fmt"
	"strings"
	"unicode/utf8"
)

// leadBytes is how much is shown before a first difference that lies too far into the values.
const leadBytes = 1 << 10

// Comparison holds two values as texts, which are equal only if the values are.
type Comparison struct {
	Left  string   `json:"left"`
	Right string   `json:"right"`
	Notes []string `json:"notes,omitempty"` // say how the texts differ from the values
}

// Compare formats two values for a comparison by lines. It uses the format that Render chooses for
// the right value, unless that does not apply to the left value or shows no difference.
func Compare(left, right []byte, wanted Format) Comparison {
	b := Render(right, wanted)
	a := Render(left, b.Format)
	if b.Format == Text || a.Format != b.Format || a.Text == b.Text {
		return CompareExactly(left, right)
	}
	c := Comparison{Left: a.Text, Right: b.Text}
	if b.Format != Hex {
		c.note("The values are formatted as %s, which can hide further differences, such as white space.",
			strings.ToUpper(string(b.Format)))
	}
	if a.Cut || b.Cut {
		c.note("The comparison is truncated.")
	}
	return c
}

// CompareExactly is like Compare, but shows the values as they are stored.
func CompareExactly(left, right []byte) (c Comparison) {
	if bytes.Equal(left, right) {
		return c
	}
	if start := equalBytes(left, right) - leadBytes; start > shownBytes-2*leadBytes {
		for i := 1; i < utf8.UTFMax && !utf8.RuneStart(left[start]); i++ {
			start--
		}
		left, right = left[start:], right[start:]
		c.note("The first %d bytes are equal, and are not shown.", start)
	}
	if max(len(left), len(right)) > shownBytes {
		c.note("The comparison is truncated.")
	}
	a, b := string(left[:min(len(left), shownBytes)]), string(right[:min(len(right), shownBytes)])
	c.Left, c.Right = EscapeLines(a), EscapeLines(b)
	switch {
	case c.Left == a && c.Right == b:
	case strings.Contains(a, `\x`) || strings.Contains(b, `\x`): // The text would look like an escape.
		c.Left, c.Right = EscapeValue(a), EscapeValue(b)
		c.note("Unprintable bytes are shown as escapes, and each backslash is shown twice.")
	default:
		c.note("Unprintable bytes are shown as escapes.")
	}
	return c
}

func (c *Comparison) note(format string, args ...any) {
	c.Notes = append(c.Notes, fmt.Sprintf(format, args...))
}

// equalBytes returns the length of the longest common prefix.
func equalBytes(a, b []byte) (n int) {
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}
