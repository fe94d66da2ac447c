package keys

import (
	"cmp"
	"context"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Complete returns completions for a partly typed key. Each extends to the next slash or to the
// end of a key. The result has at most limit completions, and only those for which the accept
// function returns true. The second result reports whether any completion ends at a slash. If a
// request fails, Complete returns what it has found so far.
//
// Each request fetches only the first key after the previous completion, so the cost does not
// depend on the size of the database.
func Complete(ctx context.Context, c *clientv3.Client, typed string, limit int, accept func(string) bool) (found []string, partial bool) {
	from := cmp.Or(typed, "\x00")
	end := clientv3.GetPrefixRangeEnd(typed) // stored keys are never empty
	for len(found) < limit && from != "" {
		resp, err := c.Get(ctx, from, clientv3.WithRange(end), clientv3.WithLimit(1), clientv3.WithKeysOnly(), clientv3.WithSerializable())
		if err != nil || len(resp.Kvs) == 0 {
			break
		}
		key := string(resp.Kvs[0].GetKey())
		from = key + "\x00"
		if slash := strings.Index(key[len(typed):], "/"); slash >= 0 {
			key = key[:len(typed)+slash+1]
			partial = true
			if from = clientv3.GetPrefixRangeEnd(key); from == "\x00" { // no key sorts after this prefix
				from = ""
			}
		}
		if accept(key) {
			found = append(found, key)
		}
	}
	return found, partial
}
