package main

import (
	"bufio"
	"fmt"
	"os"

	"kvd/internal/base/terminal"
	"kvd/internal/base/terminal/progress"
)

// allowedControls are the control characters that are not escaped in multi-line text.
const allowedControls = "\n\t"

// warnf writes to standard error. On a terminal, it escapes control characters, and adds the
// connection flags to the commands that the text suggests.
func (p *program) warnf(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	if p.terminal {
		text = terminal.EscapeControls(p.connection.addTo(text), allowedControls)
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

// askPassword reads a password from standard input or, if that carries data, from the terminal.
// Without a terminal, the password precedes the data, as it does for etcdctl.
func (p *program) askPassword(prompt string) (string, error) {
	if !p.inputIsData || terminal.IsTerminal(p.in) {
		return terminal.PromptPassword(prompt, p.in, p.out)
	}
	tty, err := os.OpenFile(p.tty, os.O_RDWR, 0)
	if err != nil {
		p.passwordLedData = true
		return terminal.PromptPassword(prompt, p.in, p.out)
	}
	defer tty.Close()
	// The command that writes the data may ask for a password too, so wait until it has done so.
	data := bufio.NewReader(p.in)
	_, _ = data.Peek(1) // The next read fails in the same way.
	p.in = data
	return terminal.PromptPassword(prompt, tty, tty)
}

// isInteractive reports whether both standard input and standard error are terminals.
func (p *program) isInteractive() bool { return p.terminal && terminal.IsTerminal(p.in) }

// promptIfInteractive tells an interactive user what kvctl is waiting to read from standard input.
func (p *program) promptIfInteractive(what string) {
	if p.isInteractive() {
		fmt.Fprintln(p.errs, what)
	}
}
