package putback

import (
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/client/keys"
)

// Summary describes the keys at a point in time, grouped by prefix, and how a running cluster
// differs from them. It is part of the JSON output of "kvd restore --preview".
type Summary struct {
	Compared bool             `json:"compared"` // the keys were compared with a running cluster
	Total    PrefixSummary    `json:"total"`
	Prefixes []*PrefixSummary `json:"prefixes"` // sorted by prefix
}

// Count fills in the summary from the keys that have the prefix. The functions then and now read
// the past and the current state. The caller sets Compared first, and calls Count once.
func (a *Summary) Count(then, now keys.RangeFunc, prefix string) error {
	for pair, err := range keys.Pairs(keys.Current(then, prefix), keys.Current(now, prefix)) {
		if err != nil {
			return err
		}
		a.add(pair)
	}
	for _, s := range a.Prefixes {
		a.Total.Keys, a.Total.Size = a.Total.Keys+s.Keys, a.Total.Size+s.Size
		a.Total.Added, a.Total.Changed, a.Total.Gone = a.Total.Added+s.Added, a.Total.Changed+s.Changed, a.Total.Gone+s.Gone
	}
	return nil
}

// PrefixSummary counts the keys with one prefix at the point in time, and the changes to them in
// the running cluster since then.
type PrefixSummary struct {
	Prefix  string `json:"prefix"`
	Keys    int64  `json:"keys"`
	Size    int64  `json:"size"` // bytes of keys and values
	Added   int64  `json:"added"`
	Changed int64  `json:"changed"`
	Gone    int64  `json:"gone"`
}

// prefixOf returns the first two slash-terminated components of a key, not counting a leading
// slash. "kvctl top" groups keys in the same way.
func prefixOf(key string) string {
	at := 0
	if strings.HasPrefix(key, "/") {
		at = 1
	}
	for range 2 {
		next := strings.IndexByte(key[at:], '/')
		if next < 0 {
			break // The rest is the key's own name.
		}
		at += next + 1
	}
	return key[:at]
}

// prefix returns the summary that a key belongs to, creating it if necessary. Keys arrive in order,
// so it is almost always the last one.
func (a *Summary) prefix(kv *mvccpb.KeyValue) *PrefixSummary {
	name := prefixOf(string(kv.GetKey()))
	if n := len(a.Prefixes); n > 0 && a.Prefixes[n-1].Prefix == name {
		return a.Prefixes[n-1]
	}
	at, found := slices.BinarySearchFunc(a.Prefixes, name, func(s *PrefixSummary, name string) int { return strings.Compare(s.Prefix, name) })
	if !found {
		a.Prefixes = slices.Insert(a.Prefixes, at, &PrefixSummary{Prefix: name})
	}
	return a.Prefixes[at]
}

// add adds a key to the summary of its prefix.
func (a *Summary) add(pair keys.Pair) {
	if pair.Old == nil {
		a.prefix(pair.New).Added++
		return
	}
	s := a.prefix(pair.Old)
	s.Keys++
	s.Size += int64(len(pair.Old.GetKey()) + len(pair.Old.GetValue()))
	switch {
	case pair.Changed():
		s.Changed++
	case pair.New == nil && a.Compared:
		s.Gone++
	}
}
