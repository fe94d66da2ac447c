package main

import (
	"bytes"
	"io"
	"os"
	"strings"
	"unicode"

	"kvd/cmd/internal/cli"
)

// terminalWriter writes to a terminal. It escapes control characters, because names of members, paths
// and contents of damaged files come from others. Files and pipes get the bytes as they
// are.
type terminalWriter struct{ to io.Writer }

// outputFor returns f, as a screen if it is a terminal.
func outputFor(f *os.File) io.Writer {
	if isTerminal(f) {
		return terminalWriter{f}
	}
	return f
}

// Write implements io.Writer.
func (s terminalWriter) Write(text []byte) (int, error) {
	if !bytes.ContainsFunc(text, isControl) {
		return s.to.Write(text)
	}
	if _, err := io.WriteString(s.to, cli.EscapeControls(string(text), formatting)); err != nil {
		return 0, err
	}
	return len(text), nil
}

// formatting are the control characters that kvd uses to format lines.
const formatting = "\n\t\r"

func isControl(r rune) bool { return unicode.IsControl(r) && !strings.ContainsRune(formatting, r) }

// unescaped returns the terminal behind a screen, for a bar: that escapes its text itself, and erases lines.
func unescaped(w io.Writer) io.Writer {
	if s, ok := w.(terminalWriter); ok {
		return s.to
	}
	return w
}
