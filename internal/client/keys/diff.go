package keys

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"iter"
	"strings"

	"github.com/rogpeppe/go-internal/diff"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/client/browse"
)

// Side is one side of a comparison: the keys with a prefix, in a file or else in a cluster.
type Side struct {
	File     *File
	Cluster  Cluster
	Revision int64 // in the cluster; 0 for the latest
	Prefix   string
	Exact    bool // the user gave this prefix for the file, so neither side inherits the other's
}

// Difference is a key that only one side has, or whose values differ.
type Difference struct {
	Key      browse.Key `json:"key"`    // on the second side, unless only the first has it
	Change   string     `json:"change"` // Removed, Added or Changed
	Old, New string     `json:"-"`
}

// The kinds of Difference.
const (
	Removed = "removed"
	Added   = "added"
	Changed = "changed"
)

// Diff visits the differences between two sides in key order, and stops at the first error from
// visit. It matches keys by what follows their side's prefix, and compares only values. If either
// side is a file, a side without a prefix uses the other side's prefix. It is an error if that
// leaves nothing to compare.
func Diff(ctx context.Context, a, b Side, visit func(Difference) error) error {
	if (a.File != nil || b.File != nil) && (a.Prefix == "" || b.Prefix == "") && !a.Exact && !b.Exact {
		a.Prefix += b.Prefix
		b.Prefix = a.Prefix
	}
	nextA, stopA := iter.Pull2(a.entries(ctx))
	defer stopA()
	nextB, stopB := iter.Pull2(b.entries(ctx))
	defer stopB()
	x, errA, moreA := nextA()
	y, errB, moreB := nextB()
	if err := cmp.Or(a.checkSelection(moreA), b.checkSelection(moreB)); err != nil {
		return err
	}
	if !moreA && !moreB {
		return fmt.Errorf("nothing to compare: neither %q nor %q is the prefix of any key (to name a file, write file:PATH)", a.Prefix, b.Prefix)
	}
	for {
		switch {
		case errA != nil:
			return fmt.Errorf("read the first side: %w", errA)
		case errB != nil:
			return fmt.Errorf("read the second side: %w", errB)
		case !moreA && !moreB || ctx.Err() != nil:
			return ctx.Err()
		}
		var d Difference
		switch {
		case !moreB || moreA && x.key[len(a.Prefix):] < y.key[len(b.Prefix):]:
			d = Difference{Key: browse.Key(x.key), Change: Removed, Old: x.value}
			x, errA, moreA = nextA()
		case !moreA || x.key[len(a.Prefix):] > y.key[len(b.Prefix):]:
			d = Difference{Key: browse.Key(y.key), Change: Added, New: y.value}
			y, errB, moreB = nextB()
		default:
			d = Difference{Key: browse.Key(y.key), Change: Changed, Old: x.value, New: y.value}
			x, errA, moreA = nextA()
			y, errB, moreB = nextB()
		}
		if d.Change == Changed && d.Old == d.New {
			continue
		}
		if err := visit(d); err != nil {
			return err
		}
	}
}

// checkSelection returns an error if a file has keys, but the prefix has selected none.
func (s Side) checkSelection(selected bool) error {
	if selected || s.File == nil || s.File.Keys == 0 {
		return nil
	}
	return fmt.Errorf("no key in the file has the prefix %q; its first key is %q, and file:PATH:PREFIX gives the file its own prefix", s.Prefix, s.File.span.From)
}

func (s Side) entries(ctx context.Context) iter.Seq2[entry, error] {
	return func(yield func(entry, error) bool) {
		if s.File != nil {
			for e, err := range s.File.entries() {
				if (err != nil || strings.HasPrefix(e.key, s.Prefix)) && !yield(e, err) {
					return
				}
			}
			return
		}
		_, err := s.Cluster.Scan(ctx, browse.Query{Interval: browse.Prefix(s.Prefix), Revision: s.Revision}, func(kv *mvccpb.KeyValue) bool {
			return yield(entry{key: string(kv.Key), value: string(kv.Value)}, nil)
		})
		if err != nil {
			yield(entry{}, err)
		}
	}
}

// DiffValues returns the hunks of a unified diff of two values, with control characters escaped.
// Documents are compared as YAML and binary data as a hex dump.
func DiffValues(before, after []byte) string {
	a, b := comparableText(before, true), comparableText(after, true)
	if bytes.Equal(a, b) { // The values differ at most in their formatting.
		a, b = comparableText(before, false), comparableText(after, false)
	}
	_, hunks, found := strings.Cut(string(diff.Diff("a", a, "b", b)), "\n@@")
	if !found {
		return ""
	}
	return browse.EscapeLines("@@" + hunks)
}

// comparableText returns a value as lines. It always appends a newline to plain text. If only one
// of two values ends in a newline, the diff then shows that as an empty line.
func comparableText(value []byte, decode bool) []byte {
	if decode {
		if text, ok := browse.Decode(value); ok {
			return text
		}
	}
	if len(value) == 0 || !browse.IsText(value) {
		return []byte(hex.Dump(value))
	}
	return append(bytes.Clone(value), '\n')
}
