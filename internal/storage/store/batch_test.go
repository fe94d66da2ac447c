package store

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"kvd/internal/testkit"
)

func TestBatchCountsRowsAndBytes(t *testing.T) {
	var b Batch
	b.Put(Key, []byte("k"), []byte("value"))
	b.Delete(Key, []byte("kk"))
	b.Put(Meta, []byte("m"), nil)
	if b.Len() != 3 || b.Bytes() != len("k"+"value"+"kk"+"m")+3*rowOverhead {
		t.Errorf("%d rows, %d bytes", b.Len(), b.Bytes())
	}
}

func TestSortRowsKeepsLastOfEachKey(t *testing.T) {
	seed := testkit.Seed(t)
	random := rand.New(rand.NewPCG(seed, 0))
	for range 200 {
		var b Batch
		want := map[string]string{}
		for i := range random.IntN(50) {
			key := fmt.Sprint(random.IntN(20))
			b.Put(Key, []byte(key), []byte(fmt.Sprint(i)))
			want[key] = fmt.Sprint(i)
		}
		g := b.group(Key)
		g.sortRows()
		if len(g.rows) != len(want) {
			t.Fatalf("%d rows of %d keys", len(g.rows), len(want))
		}
		for i, r := range g.rows {
			if i > 0 && bytes.Compare(g.rows[i-1].key, r.key) >= 0 || want[string(r.key)] != string(r.value) {
				t.Fatalf("row %d is %s=%s after %s", i, r.key, r.value, g.rows[max(i-1, 0)].key)
			}
		}
	}
}

func TestNextBatchIsEmpty(t *testing.T) {
	var b Batch
	for i := range 2 * maxPreallocatedRows {
		b.Put(Key, []byte{byte(i)}, []byte("old"))
	}
	next := b.Next()
	if next.Len() != 0 || next.Bytes() != 0 {
		t.Errorf("the next batch has %d rows, %d bytes", next.Len(), next.Bytes())
	}
	next.Put(Key, []byte{0}, []byte("new"))
	if got := b.groups[0].rows[0].value; string(got) != "old" {
		t.Errorf("a row of the next batch has overwritten one of the last: %s", got)
	}
}
