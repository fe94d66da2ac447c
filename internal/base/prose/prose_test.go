package prose

import (
	"strings"
	"testing"
)

func TestPlural(t *testing.T) {
	for n, want := range map[int]string{0: "0 keys", 1: "1 key", 2000: "2000 keys"} {
		if got := Plural(n, "key"); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestWrapBreaksAtSpaces(t *testing.T) {
	if got := strings.Join(Wrap("aa bb ccc d eeeeeeee f", 5), "|"); got != "aa bb|ccc d|eeeeeeee|f" {
		t.Error(got)
	}
}

func TestDistance(t *testing.T) {
	for word, want := range map[string]int{"DATA_DIR": 0, "datadir": 1, "data-dirs": 1, "dtaa-dir": 1, "date-dor": 2, "": 8} {
		if got := Distance(word, "data-dir"); got != want {
			t.Errorf("%q: got %d, want %d", word, got, want)
		}
	}
}

func TestBytesUsesDecimalUnits(t *testing.T) {
	for bytes, want := range map[int64]string{0: "0 B", 999: "999 B", 20480: "20 kB", 1 << 31: "2.1 GB", 1_500_000: "1.5 MB", -1: "0 B"} {
		if got := Bytes(bytes); got != want {
			t.Errorf("%d: %s, want %s", bytes, got, want)
		}
	}
}
