package cli

import (
	"strings"
	"testing"
)

func TestHelpWrapsAtWordBoundaries(t *testing.T) {
	words := func(n int) string { return strings.TrimSpace(strings.Repeat("word ", n)) }
	pad := func(n int) string { return "\n" + strings.Repeat(" ", n) }
	const wide = "      --a-flag-with-a-very-long-name duration"
	for name, c := range map[string]struct{ text, want string }{
		"a paragraph": {words(18) + "\nend.\n\nNext.", words(16) + "\nword word end.\n\nNext."},
		"a flag":      {"Flags:\n  -n, --name string   " + words(13), "Flags:\n  -n, --name string   " + words(11) + pad(22) + words(2)},
		"a default":   {"      --name string   " + words(9) + ` (default "a b")`, "      --name string   " + words(9) + pad(22) + `(default "a b")`},
		"a reference": {"      --name string   " + words(11) + " --other", "      --name string   " + words(10) + pad(22) + "word --other"},
		"a switch":    {"  -y, --yes[=true|false]   go\n      --name string        who\n", "  -y, --yes           go\n      --name string   who\n"},
		"a wide flag": {wide + "   word", wide + pad(10) + "word"},
		"a command":   {"Available Commands:\n  get " + words(16), "Available Commands:\n  get " + words(15) + pad(6) + "word"},
		"a term":      {"  a, b  " + words(15), "  a, b  " + words(14) + pad(8) + "word"},
		"an example":  {"Examples:\n  kvd " + words(20), "Examples:\n  kvd " + words(20)},
	} {
		if got := WrapHelp(c.text); got != c.want {
			t.Errorf("%s: got\n%s\nwant\n%s", name, got, c.want)
		}
	}
}
