package browse

import (
	"strings"
	"testing"
)

func TestDifferentValuesAreNeverComparedAsEqual(t *testing.T) {
	long := strings.Repeat("山", shownBytes)
	for _, pair := range [][2]string{
		{`{"a":1,"b":2}`, `{"a": 1, "b": 2}`},
		{`["\ud83d"]`, `["\ud83e"]`},
		{`\xff`, "\xff"},
		{"a\r\n", "a\n"},
		{"a", "a\n"},
		{long + "a", long + "b"},
		{long, long + "b"},
		{"\x00" + long + "a", "\x00" + long + "b"},
		{long[:shownBytes-1] + "a", long[:shownBytes-1] + "b"},
		{long[:shownBytes], long[:shownBytes+1]},
	} {
		for _, format := range []Format{"", JSON, YAML, Text, Hex} {
			if c := Compare([]byte(pair[0]), []byte(pair[1]), format); c.Left == c.Right {
				t.Errorf("%.20q and %.20q look the same as %q", pair[0], pair[1], format)
			}
			if c := Compare([]byte(pair[0]), []byte(pair[0]), format); c.Left != c.Right {
				t.Errorf("%.20q differs from itself as %q", pair[0], format)
			}
		}
	}
}
