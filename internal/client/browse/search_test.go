package browse

import (
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"

	"kvd/internal/testkit"
)

func TestIgnoringCaseMatchesLikeARegularExpression(t *testing.T) {
	r := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	valid := []string{"a", "A", "b", "B", "k", "K", "\u212a", "s", "S", "\u017f", "é", "É", "\ufffd", "[", "{", "."}
	all := append(slices.Clone(valid), "\xff", "\xc3")
	text := func(letters []string, limit int) string {
		var b strings.Builder
		for range r.IntN(limit) {
			b.WriteString(letters[r.IntN(len(letters))])
		}
		return b.String()
	}
	for range 1000 {
		wanted := text(valid, 5)
		pattern := testkit.Value(SearchRequest{Pattern: wanted, IgnoreCase: true}.Compile())(t)
		plain := regexp.MustCompile("(?i)" + regexp.QuoteMeta(wanted))
		for _, middle := range []string{"", wanted, strings.ToUpper(wanted), strings.ToLower(wanted), text(all, 40)} {
			subject := []byte(text(all, 4) + middle + text(all, 4))
			if got, want := pattern.FindIndex(subject), plain.FindIndex(subject); !slices.Equal(got, want) {
				t.Fatalf("%q in %q: got %v, want %v", wanted, subject, got, want)
			}
		}
	}
}

func TestASCIIPartFoldsOnlyToASCII(t *testing.T) {
	for r := range rune(utf8.RuneSelf) {
		for other := unicode.SimpleFold(r); other != r; other = unicode.SimpleFold(other) {
			if other >= utf8.RuneSelf && longestASCIIPart(string(r)) != "" {
				t.Errorf("%q also matches %q", r, other)
			}
		}
	}
}
