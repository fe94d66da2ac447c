package store_test

import (
	"encoding/hex"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

type committer interface {
	Commit(s store.ConsistentIndex, batches ...*store.Batch) error
	Read() (store.Reader, error)
	Close() error
}

// kinds are the implementations that must behave alike.
var kinds = map[string]func(*testing.T) committer{
	"File": func(t *testing.T) committer {
		f := testkit.Value(store.Open(filepath.Join(t.TempDir(), "db"), store.Options{NoSync: true}))(t)
		t.Cleanup(func() { f.Close() })
		return f
	},
	"Mem": func(*testing.T) committer { return memstore.New() },
}

func TestStoreGoldenScript(t *testing.T) {
	for name, next := range kinds {
		t.Run(name, func(t *testing.T) {
			s := next(t)
			readers := map[string]store.Reader{}
			batches := []*store.Batch{{}}
			runGolden(t, "testdata/conformance.txt", func(c []string) string {
				return runCommand(t, s, readers, &batches, c)
			})
			for _, r := range readers {
				if err := errors.Join(r.Close(), r.Close()); err != nil {
					t.Error(err)
				}
			}
		})
	}
}

func runCommand(t *testing.T, s committer, readers map[string]store.Reader, batches *[]*store.Batch, c []string) string {
	last := (*batches)[len(*batches)-1]
	for len(c) < 4 {
		c = append(c, "")
	}
	switch c[0] {
	case "put":
		last.Put(store.Bucket(c[1]), []byte(c[2]), []byte(c[3]))
	case "putx":
		last.Put(store.Bucket(c[1]), unhex(t, c[2]), unhex(t, c[3]))
	case "delete":
		last.Delete(store.Bucket(c[1]), []byte(c[2]))
	case "next":
		*batches = append(*batches, &store.Batch{})
	case "commit":
		index, _ := strconv.ParseUint(c[1], 10, 64)
		term, _ := strconv.ParseUint(c[2], 10, 64)
		testkit.Must(t, s.Commit(store.ConsistentIndex{index, term}, *batches...))
		*batches = []*store.Batch{{}}
	case "read":
		r := testkit.Value(s.Read())(t)
		readers[c[1]] = r
	case "consistent-index":
		at := readers[c[1]].ConsistentIndex()
		return fmt.Sprintf("index %d term %d\n", at.Index, at.Term)
	case "value":
		v := readers[c[1]].Value(store.Bucket(c[2]), []byte(c[3]))
		switch {
		case v == nil:
			return "none\n"
		case len(v) == 0:
			return "empty\n"
		}
		return string(v) + "\n"
	case "scan", "scanx", "first":
		return scan(readers[c[1]], c)
	default:
		t.Fatalf("unknown command %v", c)
	}
	return ""
}

func scan(r store.Reader, c []string) string {
	var out strings.Builder
	var to []byte
	if len(c) > 4 {
		to = []byte(c[4])
	}
	r.Scan(store.Bucket(c[2]), []byte(c[3]), to, func(key, value []byte) bool {
		if c[0] == "scanx" {
			fmt.Fprintf(&out, "%x=%x\n", key, value)
		} else {
			fmt.Fprintf(&out, "%s=%s\n", key, value)
		}
		return c[0] != "first"
	})
	return out.String()
}

func unhex(t *testing.T, s string) []byte {
	b := testkit.Value(hex.DecodeString(s))(t)
	return b
}

// TestMemBehavesLikeFile commits the same random rows to a File and a memstore.Store.
func TestMemBehavesLikeFile(t *testing.T) {
	seed := testkit.Seed(t)
	random := rand.New(rand.NewPCG(seed, 0))
	file, mem := kinds["File"](t), kinds["Mem"](t)
	for index := uint64(1); index <= 60; index++ {
		ops := make([][3]string, random.IntN(200))
		for i := range ops {
			ops[i] = [3]string{string(store.AllBuckets[random.IntN(3)]), fmt.Sprint(random.IntN(150)), fmt.Sprint(random.Uint32())}
		}
		split := random.IntN(len(ops) + 1)
		gone := random.Uint64()
		for _, s := range []committer{file, mem} {
			var batches [2]store.Batch
			for i, op := range ops {
				b := &batches[0]
				if i >= split {
					b = &batches[1]
				}
				if gone>>(i%64)&1 == 1 {
					b.Delete(store.Bucket(op[0]), []byte(op[1]))
				} else {
					b.Put(store.Bucket(op[0]), []byte(op[1]), []byte(op[2]))
				}
			}
			testkit.Must(t, s.Commit(store.ConsistentIndex{Index: index}, &batches[0], &batches[1]))
		}
		if a, b := store.AllRows(t, file), store.AllRows(t, mem); !slices.Equal(a, b) {
			t.Fatalf("after commit %d the file holds\n%q\nand the memory\n%q", index, a, b)
		}
	}
}

func TestSequenceIsWrittenInItsPlaceInTheBatch(t *testing.T) {
	for kind, open := range kinds {
		s := open(t)
		var b store.Batch
		b.Put(store.Key, []byte("a"), []byte("before"))
		b.PutSequence(store.Key, func(yield func(key, value []byte) bool) {
			for key := []byte("a"); key[0] <= 'c' && yield(key, []byte("sequence")); {
				key[0]++
			}
		})
		b.Delete(store.Key, []byte("b"))
		testkit.Must(t, s.Commit(store.ConsistentIndex{Index: 1}, &b))
		r := testkit.Value(s.Read())(t)
		got := ""
		r.Scan(store.Key, nil, nil, func(key, value []byte) bool { got += fmt.Sprintf("%s=%s ", key, value); return true })
		if r.Close(); got != "a=sequence c=sequence " {
			t.Errorf("%s holds %s", kind, got)
		}
	}
}

func TestClosedStoreReturnsErrClosed(t *testing.T) {
	for name, next := range kinds {
		t.Run(name, func(t *testing.T) {
			s := next(t)
			r := testkit.Value(s.Read())(t)
			testkit.Must(t, errors.Join(s.Close(), s.Close()))
			if _, err := s.Read(); !errors.Is(err, store.ErrClosed) {
				t.Errorf("Read: %v", err)
			}
			if err := s.Commit(store.ConsistentIndex{}); !errors.Is(err, store.ErrClosed) {
				t.Errorf("Commit: %v", err)
			}
			if at := r.ConsistentIndex(); at != (store.ConsistentIndex{}) {
				t.Errorf("the open reader sees %v", at)
			}
			if err := r.Close(); err != nil {
				t.Error(err)
			}
		})
	}
}

// runGolden runs a golden file. Each block has commands, a line of dashes, and the expected output.
func runGolden(t *testing.T, path string, run func(command []string) string) {
	t.Helper()
	text := testkit.Value(os.ReadFile(path))(t)
	for i, block := range strings.Split(strings.TrimSpace(string(text)), "\n\n") {
		commands, want, ok := strings.Cut(block+"\n", "\n----\n")
		if !ok {
			t.Fatalf("%s: block %d has no dashes", path, i+1)
		}
		var got strings.Builder
		for _, line := range strings.Split(commands, "\n") {
			if !strings.HasPrefix(line, "#") {
				got.WriteString(run(strings.Fields(line)))
			}
		}
		if got.String() != want {
			t.Errorf("%s: after\n%s\nthe output is\n%s\nwant\n%s", path, commands, got.String(), want)
		}
	}
}
