package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/terminal"
)

// maxReplyBytes limits the length of a reply to a prompt.
const maxReplyBytes = 256

// console implements provision.Console on the standard streams.
type console struct {
	in  io.Reader
	out io.Writer
	yes bool // --yes: never prompt
}

// Printf implements provision.Printer.
func (c console) Printf(format string, args ...any) { fmt.Fprintf(c.out, format+"\n", args...) }

// Interactive implements provision.Console.
func (c console) Interactive() bool {
	return !c.yes && terminal.IsTerminal(c.in)
}

// Prompt implements provision.Console. It reads one byte at a time and stops at the end of the
// line, because the next line may be the reply to the next prompt.
func (c console) Prompt(question string) (reply string, replied bool) {
	fmt.Fprint(c.out, question, " ")
	var line []byte
	for next := make([]byte, 1); len(line) < maxReplyBytes; line = append(line, next[0]) {
		if _, err := io.ReadFull(c.in, next); err != nil {
			fmt.Fprintln(c.out)
			return strings.TrimSpace(string(line)), len(line) > 0
		}
		if next[0] == '\n' {
			break
		}
	}
	return strings.TrimSpace(string(line)), true
}

// Confirm implements provision.Console.
func (c console) Confirm() error {
	if c.yes {
		return nil
	}
	reply, replied := c.Prompt("Continue? [y/N]")
	switch {
	case !replied:
		return errors.New("canceled; nothing was changed: the prompt got no reply; use --yes in scripts")
	case !cli.IsYes(reply):
		return errors.New("canceled; nothing was changed")
	}
	return nil
}

// confirm asks for confirmation before data is replaced. It accepts only the full word "yes".
func confirm(ctx context.Context, in io.Reader, out io.Writer) (bool, error) {
	reply, err := cli.Ask(ctx, in, out, "Type yes to continue: ")
	return reply == "yes" && err == nil, err
}
