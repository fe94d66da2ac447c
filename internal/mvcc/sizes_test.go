package mvcc_test

import (
	"fmt"
	"slices"
	"testing"

	"kvd/internal/mvcc"
)

func TestSizesAreThoseOfTheViewsKeyValues(t *testing.T) {
	k := newFlushableKeyspace(t)
	for _, key := range []string{"a", "bb", "ccc", "d"} {
		k.put(key)
	}
	view, span := k.View(), mvcc.Span{Key: []byte("a"), End: []byte("d")}
	for range 10 { // until the view's record of it is in the history
		k.put("bb")
		k.flush()
	}
	var got, want []string
	page, err := view.Range(mvcc.Query{Span: span})
	if err != nil {
		t.Fatal(err)
	}
	for i, key := range []string{"a", "bb", "ccc"} {
		want = append(want, fmt.Sprint(key, len(page.KVs[i])))
	}
	err = view.Sizes(span, func(key string, bytes int) bool { got = append(got, fmt.Sprint(key, bytes)); return true })
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("%q, %v; want %q", got, err, want)
	}
}
