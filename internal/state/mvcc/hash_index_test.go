package mvcc

import (
	"fmt"
	"hash/maphash"
	"math/rand/v2"
	"sync"
	"testing"

	"kvd/internal/testkit"
)

func TestHashIndexMatchesMap(t *testing.T) {
	seed := testkit.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	p, model := newHashIndex(maphash.MakeSeed(), 0), map[string]*keyEntry{}
	for range 100_000 {
		key := fmt.Sprint("key/", r.IntN(5000))
		e := p.find([]byte(key))
		if e != model[key] {
			t.Fatalf("%s: found %v, want %v", key, e, model[key])
		}
		if e == nil {
			model[key] = &keyEntry{key: key}
			p.add(model[key])
		} else if r.IntN(2) == 0 {
			p.remove(e)
			delete(model, key)
		}
	}
}

// The test includes lookups past deleted entries, and more keys than one prefetch batch holds.
func TestPrefetchLocatesTheSameEntriesAsFind(t *testing.T) {
	p := newHashIndex(maphash.MakeSeed(), 0)
	var keys [][]byte
	for i := range 200 {
		e := &keyEntry{key: fmt.Sprint("key/", i)}
		if p.add(e); i%2 == 0 {
			p.remove(e)
		} else {
			keys = append(keys, []byte(e.key))
		}
	}
	for _, key := range keys {
		n, tag, at := p.hash(key)
		if got := p.shards[n].Load().candidate(tag, at); got == nil || got != p.find(key) {
			t.Errorf("%s: %v would be fetched", key, got)
		}
	}
	p.prefetch(append(keys, nil, []byte("absent")))
}

func TestHashIndexReadsDuringChanges(t *testing.T) {
	p := newHashIndex(maphash.MakeSeed(), 0)
	stays := &keyEntry{key: "stays"}
	p.add(stays)
	done := make(chan struct{})
	var readers sync.WaitGroup
	for range 4 {
		readers.Go(func() {
			for {
				select {
				case <-done:
					return
				default:
				}
				p.prefetch([][]byte{[]byte("stays"), []byte("passes/5000"), nil})
				if p.find([]byte("stays")) != stays {
					t.Error("a key that is there was not found")
					return
				}
			}
		})
	}
	var passing []*keyEntry
	for i := range 10_000 {
		e := &keyEntry{key: fmt.Sprint("passes/", i)}
		p.add(e)
		if passing = append(passing, e); len(passing) > 1000 {
			p.remove(passing[0])
			passing = passing[1:]
		}
	}
	close(done)
	readers.Wait()
}
