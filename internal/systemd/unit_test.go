package systemd

import (
	"errors"
	"fmt"
	"testing"
)

func TestParseUnitJoinsContinuedLines(t *testing.T) {
	got := ParseUnit("[Unit]\nDescription = x\n\n[Service]\nExecStart=/bin/a \\\n# not this\n  --b \\\r\n  --c\n;no\nEnvironment=\n")
	want := "[{Unit Description x 2} {Service ExecStart /bin/a    --b    --c 5} {Service Environment  10}]"
	if fmt.Sprint(got) != want {
		t.Errorf("%v\nwant %s", got, want)
	}
}

func TestSplitWords(t *testing.T) {
	for text, want := range map[string]string{
		`A=a  B=b`:                  `["A=a" "B=b"]`,
		`A="a b" "B=b c" C='d "e"'`: `["A=a b" "B=b c" "C=d \"e\""]`,
		`"" x`:                      `["" "x"]`,
		`a\sb \x41\102 \n`:          `["a b" "AB" "\n"]`,
		`{\"a\": 1}`:                `["{\"a\":" "1}"]`,
		``:                          `[]`,
	} {
		got, err := SplitWords(text)
		if err != nil || fmt.Sprintf("%q", got) != want {
			t.Errorf("%s: %q, %v; want %s", text, got, err, want)
		}
	}
	if _, err := SplitWords(`a "b`); !errors.Is(err, ErrQuote) {
		t.Error(err)
	}
	for _, text := range []string{`a\`, `\q`} {
		if _, err := SplitWords(text); err == nil {
			t.Errorf("%s is accepted", text)
		}
	}
}
