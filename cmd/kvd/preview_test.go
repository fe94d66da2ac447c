package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/cmd/internal/putback"
)

// shelf answers ranges of keys with values, a page at a time.
type shelf map[string]string

func (s shelf) read(r *pb.RangeRequest) (*pb.RangeResponse, error) {
	var keys []string
	for key := range s {
		if key >= string(r.Key) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	answer := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 9}, More: int64(len(keys)) > r.Limit}
	for _, key := range keys[:min(int64(len(keys)), r.Limit)] {
		answer.Kvs = append(answer.Kvs, &mvccpb.KeyValue{Key: []byte(key), Value: []byte(s[key])})
	}
	return answer, nil
}

func TestAPreviewCountsWhatDiffers(t *testing.T) {
	then, now := shelf{}, shelf{}
	for i := range 1300 { // several pages
		key := fmt.Sprintf("/registry/pods/%04d", i)
		then[key], now[key] = "same", "same"
	}
	then["/registry/pods/0007"] = "old"
	then["/registry/secrets/a"], then["/registry/secrets/b"] = "1", "2"
	now["zebra"], now["app/x/y/z"], now["/registry/pods/9999"] = "1", "2", "3"
	a := &previewAnswer{Compared: true}
	if err := a.count(putback.Pairs(then.read, now.read, "")); err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, s := range a.Prefixes {
		got = append(got, fmt.Sprintf("%q %d +%d ~%d -%d", s.Prefix, s.Keys, s.Added, s.Changed, s.Gone))
	}
	want := []string{`"" 0 +1 ~0 -0`, `"/registry/pods/" 1300 +1 ~1 -0`, `"/registry/secrets/" 2 +0 ~0 -2`, `"app/x/" 0 +1 ~0 -0`}
	if !slices.Equal(got, want) {
		t.Errorf("%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}
