package main

import (
	"fmt"

	"kvd/internal/terminal"
	"kvd/internal/terminal/progress"
)

// allowedControls are the control characters that are not escaped in multi-line text.
const allowedControls = "\n\t"

// warnf writes to standard error. It escapes control characters on a terminal.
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

// isInteractive reports whether both standard input and standard error are terminals.
func (p *program) isInteractive() bool { return p.terminal && terminal.IsTerminal(p.in) }

// promptIfInteractive tells an interactive user what kvctl is waiting to read from standard input.
func (p *program) promptIfInteractive(what string) {
	if p.isInteractive() {
		fmt.Fprintln(p.errs, what)
	}
}
