package terminal

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
)

func TestControlCharactersAreEscapedOnATerminal(t *testing.T) {
	var out bytes.Buffer
	n, err := fmt.Fprint(&Writer{To: &out}, "Zoë\t1\r\n\x1b]0;title\a\u009b2J")
	if err != nil || n != len("Zoë\t1\r\n\x1b]0;title\a\u009b2J") {
		t.Errorf("%d, %v", n, err)
	}
	if got, want := out.String(), "Zoë\t1\r\n"+`\x1b]0;title\x07\u009b2J`; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if !WritesToTerminal(&Writer{To: &out}) {
		t.Error("a screen is no terminal")
	}
}

func TestInvalidUTF8IsEscapedWhereverTheWritesAreSplit(t *testing.T) {
	for text, want := range map[string]string{
		"Zoë 山田 🙂 \ufffd": "Zoë 山田 🙂 \ufffd",
		"a\x9b2J":         `a\x9b2J`,
		"a\u009b2J":       `a\u009b2J`,
		"\xe5\xb1山":       `\xe5\xb1山`,
		"\xc0\x9b":        `\xc0\x9b`,
		"end\xf0\x9f\x99": `end\xf0\x9f\x99`,
	} {
		for size := 1; size <= len(text); size++ {
			var out bytes.Buffer
			w := &Writer{To: &out}
			for piece := range slices.Chunk([]byte(text), size) {
				if n, err := w.Write(piece); n != len(piece) || err != nil {
					t.Fatalf("%d, %v", n, err)
				}
			}
			Flush(w)
			if out.String() != want {
				t.Errorf("%q in writes of %d bytes: got %q, want %q", text, size, &out, want)
			}
		}
	}
}

func TestFitToScreenTruncatesText(t *testing.T) {
	text := "one\ntwo is long\nthree\nfour\n"
	if got := FitToScreen(text, 5, 4); got != "one\ntwo i\n… 2 m\n" {
		t.Errorf("%q", got)
	}
	if got := FitToScreen(text, 80, 0); got != text {
		t.Errorf("%q", got)
	}
}
