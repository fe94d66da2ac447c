package textfile

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestSavedFormsDecodeAlike(t *testing.T) {
	for _, want := range []string{"", "a", strings.Repeat("name = \"é😀\"\n", 1000)} {
		for name, saved := range testkit.SavedForms(t, want) {
			for _, got := range [][]byte{
				testkit.Value(Decode([]byte(saved)))(t),
				testkit.Value(io.ReadAll(NewReader(strings.NewReader(saved))))(t),
				Transcode([]byte(saved)),
			} {
				if strings.ReplaceAll(string(got), "\r\n", "\n") != want {
					t.Errorf("%s: got %.40q, want %.40q", name, got, want)
				}
			}
		}
	}
}

func TestDecodeNamesTheInvalidLine(t *testing.T) {
	for _, before := range []int{0, 2, 5000} {
		for _, invalid := range []string{"\xe4", "\xe4 and\nmore\n", "a\x00=\x00\n\x00"} {
			_, err := Decode([]byte(strings.Repeat("valid\n", before) + invalid))
			testkit.Contains(t, fmt.Sprint(err), fmt.Sprintf("line %d is not valid UTF-8", before+1))
		}
	}
}
