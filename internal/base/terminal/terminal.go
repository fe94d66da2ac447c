// Package terminal detects terminals and their size, escapes untrusted text before a terminal shows
// it, and reads passwords without echo.
package terminal

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/term"
)

const defaultWidth = 80

// IsTerminal reports whether stream is a terminal.
func IsTerminal(stream any) bool {
	f, ok := stream.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

// Width returns the number of columns of a terminal, or 80 if it is unknown.
func Width(w io.Writer) int {
	width, _ := sizeOf(w)
	return cmp.Or(width, defaultWidth)
}

// Height returns the number of lines of a terminal, or 0 if it is unknown.
func Height(w io.Writer) int {
	_, height := sizeOf(w)
	return height
}

func sizeOf(w io.Writer) (width, height int) {
	if f, ok := w.(*os.File); ok {
		width, height, _ = term.GetSize(int(f.Fd())) // Both are 0 on an error.
	}
	return width, height
}

// Cut truncates text to width runes.
func Cut(text string, width int) string {
	if r := []rune(text); len(r) > width {
		return string(r[:max(width, 0)])
	}
	return text
}

// EscapeControls replaces control characters with printable escapes such as \x1b, so that untrusted
// text cannot manipulate a terminal. The parameter keep lists the control characters to leave
// unchanged.
func EscapeControls(text, keep string) string {
	var b strings.Builder
	for i := 0; i < len(text); {
		r, size := utf8.DecodeRuneInString(text[i:])
		switch {
		case r == utf8.RuneError && size == 1, r < utf8.RuneSelf && unicode.IsControl(r) && !strings.ContainsRune(keep, r):
			fmt.Fprintf(&b, `\x%02x`, text[i])
		case r >= utf8.RuneSelf && unicode.IsControl(r):
			fmt.Fprintf(&b, `\u%04x`, r)
		default:
			b.WriteString(text[i : i+size])
		}
		i += size
	}
	return b.String()
}

// FitToScreen truncates text to the terminal's width and height, so that it does not scroll.
func FitToScreen(text string, width, height int) string {
	lines := strings.Split(strings.TrimRight(text, "\n"), "\n")
	if height > 1 && len(lines) > height-1 {
		lines = append(lines[:height-2], fmt.Sprintf("… %d more lines", len(lines)-height+2))
	}
	for i := range lines {
		lines[i] = Cut(lines[i], width)
	}
	return strings.Join(lines, "\n") + "\n"
}
