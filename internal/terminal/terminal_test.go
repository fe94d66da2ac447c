package terminal

import (
	"bytes"
	"fmt"
	"testing"
)

func TestControlCharactersAreEscapedOnATerminal(t *testing.T) {
	var out bytes.Buffer
	n, err := fmt.Fprint(Writer{&out}, "Zoë\t1\r\n\x1b]0;title\a\u009b2J")
	if err != nil || n != len("Zoë\t1\r\n\x1b]0;title\a\u009b2J") {
		t.Errorf("%d, %v", n, err)
	}
	if got, want := out.String(), "Zoë\t1\r\n"+`\x1b]0;title\x07\u009b2J`; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if !WritesToTerminal(Writer{&out}) {
		t.Error("a screen is no terminal")
	}
}

func TestScreensAreCutToTheTerminal(t *testing.T) {
	text := "one\ntwo is long\nthree\nfour\n"
	if got := FitToScreen(text, 5, 4); got != "one\ntwo i\n… 2 m\n" {
		t.Errorf("%q", got)
	}
	if got := FitToScreen(text, 80, 0); got != text {
		t.Errorf("%q", got)
	}
}
