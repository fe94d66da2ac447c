package main

import (
	"bytes"
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

const (
	bigCallers = 12
	bigBytes   = 1_000_000
	bigLimit   = 600 // puts in a window: nothing is compacted, and each is on the disk twice
)

// bigPuts lets each caller put large values, on a connection of its own.
func bigPuts(ctx context.Context, st *stage) (metrics, error) {
	bounded := *st
	bounded.limit = min(st.limit, bigLimit)
	return callers("bigput", "", bigCallers, bigCallers, bigPutOp).run(ctx, &bounded)
}

// bigPutOp puts the caller's own key.
func bigPutOp(c caller) op {
	u := unary{conn: c.conn, method: methodPut, sample: 1, minBytes: 4}
	value := bytes.Repeat(noise, bigBytes/len(noise)+1)[:bigBytes]
	u.in.bytes = appendPut(nil, fmt.Appendf(nil, "/registry/secrets/bench/big-%d", c.id), value)
	var last int64
	return func(ctx context.Context) error {
		return u.call(ctx, func(body []byte) error {
			var r pb.PutResponse
			if err := proto.Unmarshal(body, &r); err != nil {
				return err
			}
			return checkRevisionGrows(&last, r.Header.GetRevision())
		})
	}
}
