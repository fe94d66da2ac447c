package bytesize

import (
	"errors"
	"strconv"
	"testing"
)

func TestSizesHaveOneReading(t *testing.T) {
	for text, want := range map[string]int64{
		"0": 0, "-1": -1, "0100": 100, "9223372036854775807": 1<<63 - 1, "7B": 7, "1kB": 1000, "500MB": 5e8, "1.5GiB": 3 << 29, "2 TiB": 2 << 40,
	} {
		if got, err := Parse(text); got != want || err != nil {
			t.Errorf("%q: got %d and the error %v, want %d", text, got, err, want)
		}
	}
	for want, texts := range map[error][]string{
		strconv.ErrSyntax: {"", "GB", "1,5GB", "1,000", "1.000", "1 000", "1G", "1Gb", "NaN B"},
		strconv.ErrRange:  {"9223372036854775808", "9000000TiB", "Inf B"},
	} {
		for _, text := range texts {
			if got, err := Parse(text); !errors.Is(err, want) {
				t.Errorf("%q: got %d and the error %v, want %v", text, got, err, want)
			}
		}
	}
}
