package keys

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"errors"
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

// ErrBothEmpty means that two sides are equal because neither has a key.
var ErrBothEmpty = errors.New("neither side has any key")

// Diff visits the differences between two sides in key order, and stops at the first error from
// visit. It matches keys by what follows their side's prefix, and compares only values. If either
// side is a file, a side without a prefix uses the other side's prefix. If there is nothing
// to compare, it returns ErrBothEmpty.
func Diff(ctx context.Context, a, b Side, visit func(Difference) error) error {
	if (a.File != nil || b.File != nil) && (a.Prefix == "" || b.Prefix == "") && !a.Exact && !b.Exact {
		a.Prefix += b.Prefix
		b.Prefix = a.Prefix
	}
	empty := true
	for pair, err := range Pairs(a.relativeKeys(ctx, "first"), b.relativeKeys(ctx, "second")) {
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return err
		}
		empty = false
		var d Difference
		switch {
		case pair.New == nil:
			d = Difference{Key: browse.Key(a.Prefix + string(pair.Old.Key)), Change: Removed}
		case pair.Old == nil:
			d = Difference{Key: browse.Key(b.Prefix + string(pair.New.Key)), Change: Added}
		case pair.Changed():
			d = Difference{Key: browse.Key(b.Prefix + string(pair.New.Key)), Change: Changed}
		default:
			continue
		}
		d.Old, d.New = string(pair.Old.GetValue()), string(pair.New.GetValue())
		if err := visit(d); err != nil {
			return err
		}
	}
	if empty {
		return cmp.Or(ctx.Err(), ErrBothEmpty)
	}
	return ctx.Err()
}

// relativeKeys yields the keys of a side without their prefix. It is an error if a file has keys, but
// the prefix selects none. ordinal names the side in errors.
func (s Side) relativeKeys(ctx context.Context, ordinal string) iter.Seq2[*mvccpb.KeyValue, error] {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		selected := false
		err := s.scan(ctx, func(kv *mvccpb.KeyValue) bool {
			selected = true
			return yield(&mvccpb.KeyValue{Key: kv.Key[len(s.Prefix):], Value: kv.Value}, nil)
		})
		switch {
		case err != nil:
			yield(nil, fmt.Errorf("read the %s side: %w", ordinal, err))
		case !selected && s.File != nil && s.File.Keys > 0:
			yield(nil, fmt.Errorf("no key in the file has the prefix %q; its first key is %q, "+
				"and file:PATH:PREFIX gives the file its own prefix", s.Prefix, s.File.span.From))
		}
	}
}

// scan visits the keys of a side in order, until visit returns false.
func (s Side) scan(ctx context.Context, visit func(*mvccpb.KeyValue) bool) error {
	if s.File == nil {
		_, err := s.Cluster.Scan(ctx, browse.Query{Interval: browse.Prefix(s.Prefix), Revision: s.Revision}, visit)
		return err
	}
	for e, err := range s.File.entries() {
		if err != nil {
			return err
		}
		if strings.HasPrefix(e.key, s.Prefix) && !visit(&mvccpb.KeyValue{Key: []byte(e.key), Value: []byte(e.value)}) {
			break
		}
	}
	return nil
}

// DiffValues returns the hunks of a unified diff of two values, with control characters escaped.
// Documents are compared as YAML and binary data as a hex dump.
func DiffValues(before, after []byte) string {
	a := comparableText(before, true)
	b := comparableText(after, true)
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
