package putback

import (
	"context"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/client/keys"
)

// Summary describes the keys at a point in time, grouped by prefix, and how a running cluster
// differs from them. It is part of the JSON output of "kvd restore --preview".
type Summary struct {
	Compared    bool             `json:"compared"` // the keys were compared with a running cluster
	Total       PrefixSummary    `json:"total"`
	Prefixes    []*PrefixSummary `json:"prefixes"`              // sorted by prefix
	Differences *Differences     `json:"differences,omitempty"` // nil unless Compared
}

// Count fills in the summary from the keys that have the prefix, and compares them with the cluster
// unless that is nil. The caller calls Count once.
func (s *Summary) Count(ctx context.Context, then keys.RangeFunc, cluster *Cluster, prefix string) error {
	now := func(*pb.RangeRequest) (*pb.RangeResponse, error) { return &pb.RangeResponse{}, nil }
	if cluster != nil {
		now = cluster.Reader(ctx)
		s.Compared = true
		s.Differences = &Differences{cluster: *cluster, leases: map[int64]bool{0: true}}
	}
	for pair, err := range keys.Pairs(keys.Current(then, prefix), keys.Current(now, prefix)) {
		if err == nil && s.Compared {
			err = s.Differences.add(ctx, pair)
		}
		if err != nil {
			return err
		}
		s.add(pair)
	}
	for _, p := range s.Prefixes {
		s.Total.Keys += p.Keys
		s.Total.Size += p.Size
		s.Total.Added += p.Added
		s.Total.Changed += p.Changed
		s.Total.Gone += p.Gone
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
func (s *Summary) prefix(kv *mvccpb.KeyValue) *PrefixSummary {
	name := prefixOf(string(kv.GetKey()))
	if n := len(s.Prefixes); n > 0 && s.Prefixes[n-1].Prefix == name {
		return s.Prefixes[n-1]
	}
	at, found := slices.BinarySearchFunc(s.Prefixes, name,
		func(p *PrefixSummary, name string) int { return strings.Compare(p.Prefix, name) })
	if !found {
		s.Prefixes = slices.Insert(s.Prefixes, at, &PrefixSummary{Prefix: name})
	}
	return s.Prefixes[at]
}

// add adds a key to the summary of its prefix.
func (s *Summary) add(pair keys.Pair) {
	if pair.Old == nil {
		s.prefix(pair.New).Added++
		return
	}
	p := s.prefix(pair.Old)
	p.Keys++
	p.Size += int64(len(pair.Old.GetKey()) + len(pair.Old.GetValue()))
	switch {
	case pair.Changed():
		p.Changed++
	case pair.New == nil && s.Compared:
		p.Gone++
	}
}
