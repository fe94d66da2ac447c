package api

import (
	"slices"
	"testing"
)

func TestCopiedKeysDoNotOverlap(t *testing.T) {
	for _, keys := range [][]string{nil, {"a"}, {"a", "", "long key", "\x00"}} {
		copies := copyKeys(slices.Values(keys))
		if !slices.EqualFunc(copies, keys, func(c []byte, key string) bool { return string(c) == key && cap(c) == len(key) }) {
			t.Errorf("got %q, want %q without spare capacity", copies, keys)
		}
	}
}
