package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"kvd/cmd/internal/cli"
)

// answerBytes is how long an answer to a question may be.
const answerBytes = 256

// attended reports whether a person is there, who wants to be asked what there is to decide.
func attended(t *tool, o *clusterOptions) bool {
	in, ok := t.in.(*os.File)
	return ok && !o.yes && cli.IsTerminal(in)
}

// prompt asks a question, and returns the answer. It reads no further than that line, as the next one may
// answer the next question. answered is false if the input ended without a word.
func prompt(in io.Reader, out io.Writer, question string) (answer string, answered bool) {
	fmt.Fprint(out, question, " ")
	var line []byte
	for next := make([]byte, 1); len(line) < answerBytes; line = append(line, next[0]) {
		if _, err := io.ReadFull(in, next); err != nil {
			fmt.Fprintln(out)
			return strings.TrimSpace(string(line)), len(line) > 0
		}
		if next[0] == '\n' {
			break
		}
	}
	return strings.TrimSpace(string(line)), true
}

func isYes(answer string) bool { return slices.Contains([]string{"y", "yes"}, strings.ToLower(answer)) }

// askLeave asks whether what was shown may be done.
func (h *clusterHost) askLeave() error {
	if h.options.yes {
		return nil
	}
	answer, answered := prompt(h.tool.in, h.tool.out, "Do this? [y/N]")
	switch {
	case !answered:
		return errors.New("given up; nothing has been done: nobody answered, and --yes does so for scripts")
	case !isYes(answer):
		return errors.New("given up; nothing has been done")
	}
	return nil
}
