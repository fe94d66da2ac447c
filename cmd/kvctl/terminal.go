package main

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"

	"kvd/internal/base/terminal"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/txnsyntax"
)

// allowedControls are the control characters that are not escaped in multi-line text.
const allowedControls = "\n\t"

// warnf writes to standard error. On a terminal, it escapes control characters, and adds the
// connection flags to the commands that the text suggests.
func (p *program) warnf(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	if p.terminal {
		text = terminal.EscapeControls(text, allowedControls)
	}
	fmt.Fprint(p.errs, text)
}

// printHint prints a hint if standard error is a terminal. Scripts get no hints.
func (p *program) printHint(hint string) {
	if hint != "" && p.terminal {
		p.warnf("Hint: %s\n", hint)
	}
}

// bar starts a progress bar, which is visible only on a terminal. total is 0 if it is unknown.
func (p *program) bar(label string, total int64, u *progress.Unit) *progress.Bar {
	if !p.terminal {
		return &progress.Bar{}
	}
	return progress.NewBar(p.errs, label, total, u)
}

// clearProgress erases the progress line, if one is shown.
func (p *program) clearProgress() {
	if p.progress != nil {
		p.progress("", 0, 0)
	}
}

// dataInput describes standard input to askPassword, for a command that reads data from it.
type dataInput struct {
	// begins reports whether a first line looks like the command's data. It may peek at the whole input.
	// It is nil if the command has already read the data.
	begins    func(line string, whole *bufio.Reader) bool
	firstLine string // of the data, if that could be a misplaced password
	password  string // the line that was taken for a password, if any
}

// requestInput returns the description of lines in the syntax of package txnsyntax.
func requestInput() *dataInput {
	return &dataInput{begins: func(line string, _ *bufio.Reader) bool { return txnsyntax.Resembles(line) }}
}

// passwordMayBeData reports whether the line that was taken for a password could instead be an entry,
// a comparison or a request, even a mistyped one.
func (d *dataInput) passwordMayBeData() bool {
	return strings.ContainsAny(d.password, " \t=:\"([{") || txnsyntax.Resembles(d.password)
}

// askPassword reads a password from the first line of standard input, as etcdctl does. If that line
// looks like the command's data and there is a terminal, it asks there instead.
func (p *program) askPassword(prompt string) (string, error) {
	if p.data == nil || terminal.IsTerminal(p.in) {
		return terminal.PromptPassword(prompt, p.in, p.textOutput())
	}
	tty, err := os.OpenFile(p.tty, os.O_RDWR, 0)
	if err != nil {
		return p.readLeadingPassword(prompt)
	}
	defer tty.Close()
	if p.data.begins != nil {
		// This also waits for the command that writes the data, which may ask for a password too.
		whole := bufio.NewReader(p.in)
		p.in = whole
		line := peekLine(whole)
		if !p.data.begins(line, whole) {
			return p.readLeadingPassword(prompt)
		}
		p.data.firstLine = line
	}
	fmt.Fprintln(tty, "Standard input carries data, so type the password here. In a script, set KVCTL_PASSWORD.")
	password, err := terminal.PromptPassword(prompt, tty, tty)
	if password != "" && password == strings.TrimSpace(p.data.firstLine) {
		return "", errors.New("the first line of standard input is the password, and would be used as data; " +
			"pipe only the data, and set KVCTL_PASSWORD")
	}
	return password, err
}

// readLeadingPassword reads a password that precedes the data. See checkPasswordWasNotData.
func (p *program) readLeadingPassword(prompt string) (string, error) {
	password, err := terminal.PromptPassword(prompt, p.in, p.textOutput())
	p.data.password = cmp.Or(p.data.password, password) // A second login finds the input at its end.
	return password, err
}

// peekLine returns as much of the next line as the buffer holds, without the surrounding white space.
// It does not wait for any input beyond that line.
func peekLine(in *bufio.Reader) string {
	for n := 1; ; n++ {
		if text, err := in.Peek(n); err != nil || text[n-1] == '\n' { // The next read fails in the same way.
			return strings.TrimSpace(string(text))
		}
	}
}

// isInteractive reports whether both standard input and standard error are terminals.
func (p *program) isInteractive() bool { return p.terminal && terminal.IsTerminal(p.in) }

// promptIfInteractive tells an interactive user what kvctl is waiting to read from standard input.
func (p *program) promptIfInteractive(what string) {
	if p.isInteractive() {
		fmt.Fprintln(p.errs, what)
	}
}
