package main

import (
	"bytes"
	"fmt"
	"testing"
)

func TestControlCharactersAreEscapedOnATerminal(t *testing.T) {
	var out bytes.Buffer
	n, err := fmt.Fprint(terminalWriter{&out}, "Zoë\t1\r\n\x1b]0;title\a\u009b2J")
	if err != nil || n != len("Zoë\t1\r\n\x1b]0;title\a\u009b2J") {
		t.Errorf("%d, %v", n, err)
	}
	if got, want := out.String(), "Zoë\t1\r\n"+`\x1b]0;title\x07\u009b2J`; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if !isTerminal(terminalWriter{&out}) {
		t.Error("a screen is no terminal")
	}
}
