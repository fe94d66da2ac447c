package putback

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/client/keys"
	"kvd/internal/testkit"
)

func TestSummaryCountsDifferencesByPrefix(t *testing.T) {
	kv := func(key, value string) *mvccpb.KeyValue {
		return &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value)}
	}
	a := &Summary{Compared: true}
	for _, pair := range []keys.Pair{
		{Old: kv("/registry/pods/a", "same"), New: kv("/registry/pods/a", "same")},
		{Old: kv("/registry/pods/b", "old"), New: kv("/registry/pods/b", "new")},
		{New: kv("/registry/pods/c", "3")},
		{Old: kv("/registry/secrets/a", "1")},
		{Old: kv("/registry/secrets/b", "2")},
		{New: kv("app/x/y/z", "2")},
		{New: kv("zebra", "1")},
	} {
		a.add(pair)
	}
	var got []string
	for _, s := range a.Prefixes {
		got = append(got, fmt.Sprintf("%q %d +%d ~%d -%d", s.Prefix, s.Keys, s.Added, s.Changed, s.Gone))
	}
	want := []string{`"" 0 +1 ~0 -0`, `"/registry/pods/" 2 +1 ~1 -0`, `"/registry/secrets/" 2 +0 ~0 -2`, `"app/x/" 0 +1 ~0 -0`}
	if !slices.Equal(got, want) {
		t.Errorf("%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

func TestDifferencesCountAllKeysAndNameABoundedNumber(t *testing.T) {
	var s Summary
	testkit.Must(t, s.Count(t.Context(), generatedKeys(3000).Range, &Cluster{KV: emptyKV{}}, "app/"))
	if missing := s.Differences.Missing; missing.Count != 3000 || len(missing.Keys) != maxListedKeys {
		t.Errorf("%d keys are counted, and %d named", missing.Count, len(missing.Keys))
	}
	var long KeyList
	for _, size := range []int{1, maxListedBytes, 1} {
		long.add(make([]byte, size))
	}
	if long.Count != 3 || len(long.Keys) != 1 {
		t.Errorf("with a long name, %d keys are counted, and %d named", long.Count, len(long.Keys))
	}
}
