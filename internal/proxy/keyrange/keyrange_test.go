package keyrange

import (
	"strings"
	"testing"
)

// TestRangeOperationsMatchTheBounds checks the operations on every pair of ranges over a few keys against
// the ranges' bounds.
func TestRangeOperationsMatchTheBounds(t *testing.T) {
	keys := []string{"", "a", "a\xff", "a\xff\xff", "b", "\xff", "\xff\xff", "\xff\xffz"}
	ranges := []Range{{Key: "a"}, {Key: "a", End: "b"}, {Key: "a", End: "\x00"}, {Key: "b", End: "\x00"}, {Key: "\xff"}}
	for _, prefix := range keys {
		r := Prefix(prefix)
		ranges = append(ranges, r)
		for _, key := range keys {
			if got := r.Contains(key); got != strings.HasPrefix(key, prefix) {
				t.Errorf("%q is among the keys that begin with %q: %t", key, prefix, got)
			}
		}
	}
	for _, a := range ranges {
		for _, b := range ranges {
			common := false
			for _, key := range keys {
				common = common || a.Contains(key) && b.Contains(key)
			}
			if got := a.Overlaps(b); got != common {
				t.Errorf("%q and %q have a key in common: %t", a, b, got)
			}
		}
	}
}
