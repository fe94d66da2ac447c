package main

import (
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"

	"golang.org/x/sys/unix"

	"kvd/cmd/internal/cli"
)

// lines are the control characters that a text of several lines may contain.
const lines = "\n\t"

// warnf writes to standard error. It escapes control characters on a terminal.
func (p *program) warnf(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	if p.terminal {
		text = cli.EscapeControls(text, lines)
	}
	fmt.Fprint(p.errs, text)
}

// printHint writes what to do next to a terminal; scripts get no hints.
func (p *program) printHint(hint string) {
	if hint != "" && p.terminal {
		p.warnf("Hint: %s\n", hint)
	}
}

// bar shows the progress of work on a terminal; total is 0 if it is not known.
func (p *program) bar(label string, total int64, u *cli.Unit) *cli.Bar {
	if !p.terminal {
		return &cli.Bar{}
	}
	return cli.NewBar(p.errs, label, total, u)
}

// isTyped reports whether standard input comes from a person, who also reads the errors.
func (p *program) isTyped() bool { return p.terminal && cli.IsTerminal(p.in) }

// expectTyping says what is read from standard input, if that is a person who might wonder why nothing happens.
func (p *program) expectTyping(what string) {
	if p.isTyped() {
		fmt.Fprintln(p.errs, what)
	}
}

// promptPassword reads one line, without echo if in is a terminal. It prints the prompt to
// out, as etcdctl does.
func promptPassword(prompt string, in io.Reader, out io.Writer) (string, error) {
	fmt.Fprint(out, prompt)
	defer fmt.Fprintln(out)
	if f, ok := in.(*os.File); ok && cli.IsTerminal(f) {
		show, err := hideTyping(f)
		if err != nil {
			return "", fmt.Errorf("turn off echo for the password: %w", err)
		}
		defer show()
	}
	line, err := readLine(in)
	if err != nil {
		return "", fmt.Errorf("read the password: %w", err)
	}
	return strings.TrimSpace(line), nil
}

// hideTyping turns echo off until show is called. It is turned on again if a signal ends
// the process before that.
func hideTyping(f *os.File) (show func(), err error) {
	fd := int(f.Fd())
	before, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	if err != nil {
		return nil, err
	}
	// If this fails, the terminal is gone.
	restore := func() { _ = unix.IoctlSetTermios(fd, unix.TCSETS, before) }

	// Catch signals first: one that arrived in between would leave the echo off.
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM)
	silent := *before
	silent.Lflag &^= unix.ECHO
	if err := unix.IoctlSetTermios(fd, unix.TCSETS, &silent); err != nil {
		signal.Stop(signals)
		return nil, err
	}
	read, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		select {
		case sig := <-signals:
			restore()
			os.Exit(128 + int(sig.(unix.Signal)))
		case <-read:
		}
	}()
	return func() {
		signal.Stop(signals)
		close(read)
		<-ended
		restore()
	}, nil
}

// readLine reads one line and not a byte more: the rest of in belongs to the command.
func readLine(in io.Reader) (string, error) {
	var line []byte
	for b := make([]byte, 1); ; {
		n, err := in.Read(b)
		if n == 1 && b[0] == '\n' {
			return string(line), nil
		}
		line = append(line, b[:n]...)
		switch {
		case err == io.EOF:
			return string(line), nil
		case err != nil:
			return "", err
		}
	}
}
