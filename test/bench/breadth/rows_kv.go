package main

import (
	"bytes"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/test/oracle"
)

func rangeRows() []row {
	const scan = "grpc @ small large"
	// all is a row that reads all keys, with the options that set chooses.
	all := func(name, where string, set func(t *turn, r *pb.RangeRequest)) row {
		return row{name: "range-" + name, covers: "Range", where: where, n: 2, linear: true, run: reads(func(t *turn) *pb.RangeRequest {
			r := prefixRange(dataPrefix)
			set(t, r)
			return r
		})}
	}
	// sorted is a row that reads the first page of all keys in another order.
	sorted := func(name, where string, target pb.RangeRequest_SortTarget) row {
		return all("sort-"+name, where, func(t *turn, r *pb.RangeRequest) {
			r.SortTarget, r.SortOrder, r.Limit = target, pb.RangeRequest_DESCEND, int64(t.store.Page)
		})
	}
	return []row{
		{
			name: "range-key", covers: "Range, kvctl get, kvd gateway start", n: 200, run: reads(anyKey),
			where: "grpc json proxy gateway kvctl @ small; grpc json kvctl @ tls auth; grpc @ large restarted three follower threetls",
		},
		{name: "range-key-16-clients", where: "grpc json proxy @ small; grpc @ large follower", n: 600, clients: 16, run: reads(anyKey)},
		{name: "range-missing", where: "grpc @ small", n: 200, run: reads(func(t *turn) *pb.RangeRequest {
			return &pb.RangeRequest{Key: append(anyKey(t).Key, '?')}
		})},
		{
			name: "range-serializable", where: "grpc json proxy kvctl @ small; grpc @ follower", n: 200,
			run: reads(func(t *turn) *pb.RangeRequest {
				return &pb.RangeRequest{Key: anyKey(t).Key, Serializable: true}
			}),
		},
		{name: "range-key-past", where: "grpc @ small large", n: 200, run: reads(func(t *turn) *pb.RangeRequest {
			return &pb.RangeRequest{Key: anyKey(t).Key, Revision: t.store.pastRevision}
		})},
		{name: "range-200kB", where: "grpc json proxy kvctl @ small; grpc @ tls", n: 30, run: reads(func(*turn) *pb.RangeRequest {
			return &pb.RangeRequest{Key: []byte(largeKey)}
		})},
		{
			name: "range-folder", where: "grpc json proxy @ small large; kvctl @ small", n: 20, linear: true,
			run: reads(func(t *turn) *pb.RangeRequest {
				return prefixRange(fmt.Sprintf("%s%d/%02d/", dataPrefix, t.rand.IntN(10), t.rand.IntN(t.store.Folders)))
			}),
		},
		{name: "range-limit", where: "grpc json kvctl @ small; grpc @ large", n: 10, run: reads(func(t *turn) *pb.RangeRequest {
			return &pb.RangeRequest{Key: anyKey(t).Key, RangeEnd: prefixEnd(dataPrefix), Limit: int64(t.store.Page)}
		})},
		all("all", "grpc kvctl kvctl-json @ small large; json proxy @ small; grpc @ restarted tls auth follower",
			func(*turn, *pb.RangeRequest) {}),
		all("keys-only", scan+"; json kvctl @ small", func(_ *turn, r *pb.RangeRequest) { r.KeysOnly = true }),
		all("count-only", scan+"; json kvctl @ small", func(_ *turn, r *pb.RangeRequest) { r.CountOnly = true }),
		all("past", scan+"; kvctl @ small", func(t *turn, r *pb.RangeRequest) { r.Revision = t.store.pastRevision }),
		all("mod-filter", scan+"; kvctl @ small", func(t *turn, r *pb.RangeRequest) {
			r.MinModRevision, r.MaxModRevision = t.store.pastRevision, (t.store.pastRevision+t.store.busyRevision)/2
		}),
		all("create-filter", scan, func(t *turn, r *pb.RangeRequest) {
			r.MinCreateRevision, r.MaxCreateRevision = t.store.pastRevision/2, t.store.pastRevision*6/10
		}),
		all("sort-value-all", scan, func(_ *turn, r *pb.RangeRequest) {
			r.SortTarget, r.SortOrder = pb.RangeRequest_VALUE, pb.RangeRequest_ASCEND
		}),
		sorted("value", scan+"; kvctl @ small", pb.RangeRequest_VALUE),
		sorted("key", scan, pb.RangeRequest_KEY),
		sorted("version", scan, pb.RangeRequest_VERSION),
		sorted("create", scan, pb.RangeRequest_CREATE),
		sorted("mod", scan, pb.RangeRequest_MOD),
		{name: "range-stream", covers: "RangeStream", where: scan, n: 2, linear: true, run: streams(false)},
		{name: "range-stream-keys-only", where: "grpc @ small", n: 2, run: streams(true)},
		{name: "range-stream", where: "kvctl @ small", run: func(t *turn) {
			t.each(func(t *turn, _ int) {
				text := answer{t.run(t.ctl("get --stream --prefix", dataPrefix)), decodeKeysAndValues}
				t.later(func() { t.must(t.store.checkRange(prefixRange(dataPrefix), decode[*pb.RangeResponse](t, text), true)) })
			})
		}},
		{name: "txn-read", covers: "Txn", where: "grpc json proxy @ small", n: 100, run: func(t *turn) {
			t.each(func(t *turn, _ int) {
				gets := []*pb.RangeRequest{anyKey(t), anyKey(t), anyKey(t)}
				exists := &pb.Compare{Key: gets[0].Key, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{}}
				expect(t, &pb.TxnRequest{Compare: []*pb.Compare{exists}, Success: ops(gets)}, func(resp *pb.TxnResponse) bool {
					return slices.EqualFunc(gets, resp.Responses, func(req *pb.RangeRequest, op *pb.ResponseOp) bool {
						return t.store.checkRange(req, op.GetResponseRange(), false) == nil
					})
				})
			})
		}},
		{name: "txn-compare-range", where: scan, n: 10, linear: true, run: func(t *turn) {
			unchanged := &pb.Compare{
				Key: []byte(tenthPrefix), RangeEnd: prefixEnd(tenthPrefix), Target: pb.Compare_MOD, Result: pb.Compare_LESS,
				TargetUnion: &pb.Compare_ModRevision{ModRevision: t.store.revision()},
			}
			t.each(func(t *turn, _ int) {
				expect(t, &pb.TxnRequest{Compare: []*pb.Compare{unchanged}}, (*pb.TxnResponse).GetSucceeded)
			})
		}},
	}
}

func prefixRange(prefix string) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(prefix), RangeEnd: prefixEnd(prefix)}
}

func anyKey(t *turn) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(t.store.key(t.rand.IntN(t.store.size)))}
}

func ops[R proto.Message](requests []R) (all []*pb.RequestOp) {
	for _, r := range requests {
		all = append(all, oracle.Op(r))
	}
	return all
}

// reads times the ranges that next returns, and compares the responses with the model.
func reads(next func(*turn) *pb.RangeRequest) func(*turn) {
	return func(t *turn) {
		requests := make([]*pb.RangeRequest, t.n)
		for i := range requests {
			requests[i] = next(t)
		}
		t.each(func(t *turn, i int) {
			expect(t, requests[i], func(resp *pb.RangeResponse) bool {
				t.must(t.store.checkRange(requests[i], resp, t.via == viaKvctl))
				return true
			})
		})
	}
}

func streams(keysOnly bool) func(*turn) {
	return func(t *turn) {
		req := prefixRange(dataPrefix)
		req.KeysOnly = keysOnly
		t.each(func(t *turn, _ int) {
			drain(t, req, func(chunks []*pb.RangeStreamResponse) {
				whole := &pb.RangeResponse{}
				for _, c := range chunks {
					whole.Kvs, whole.Count = append(whole.Kvs, c.RangeResponse.GetKvs()...), c.RangeResponse.GetCount()
				}
				t.must(t.store.checkRange(req, whole, false))
			})
		})
	}
}

func writeRows() []row {
	plain := func(*turn, *pb.PutRequest) {}
	return []row{
		{
			name: "put", covers: "Put, kvctl put", n: 60, run: puts(false, plain),
			where: "grpc json proxy gateway kvctl @ small; grpc json @ tls; grpc @ large restarted auth three follower threetls",
		},
		{name: "put-16-clients", where: "grpc json proxy @ small; grpc @ three threetls", n: 400, clients: 16, run: puts(false, plain)},
		{
			name: "put-prev-kv", where: "grpc json kvctl @ small", n: 60,
			run: puts(true, func(_ *turn, r *pb.PutRequest) { r.PrevKv = true }),
		},
		{name: "put-lease", where: "grpc kvctl @ small", n: 60, run: puts(false, func(_ *turn, r *pb.PutRequest) { r.Lease = idleLease })},
		{name: "put-ignore-lease", where: "grpc @ small", n: 60, run: puts(true, func(_ *turn, r *pb.PutRequest) { r.IgnoreLease = true })},
		{name: "put-ignore-value", where: "grpc @ small", n: 60, run: puts(true, func(_ *turn, r *pb.PutRequest) {
			r.Value, r.IgnoreValue = nil, true
		})},
		{name: "put-200kB", where: "grpc json proxy kvctl @ small; grpc @ three", n: 15, run: puts(false, func(t *turn, r *pb.PutRequest) {
			r.Value = t.store.letters(t.rand, largeBytes)
		})},
		{name: "delete-key", covers: "DeleteRange, kvctl del", where: "grpc json proxy kvctl @ small", n: 60, run: func(t *turn) {
			old := t.create(t.n, 0)
			t.each(func(t *turn, i int) {
				expect(t, &pb.DeleteRangeRequest{Key: old[i].Key}, func(r *pb.DeleteRangeResponse) bool { return r.Deleted == 1 })
			})
			t.wantCount(t.scratch, 0)
		}},
		{name: "delete-prefix", where: "grpc @ small large", linear: true, run: deletesPrefix(false)},
		{name: "delete-prefix-prev-kv", where: "grpc json kvctl @ small", run: deletesPrefix(true)},
		{name: "txn-update", where: "grpc json proxy @ small; grpc @ three", n: 60, run: func(t *turn) {
			old, fresh := t.create(t.n, 0), t.newPuts(t.n)
			t.each(func(t *turn, i int) {
				unchanged := &pb.Compare{
					Key: old[i].Key, Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: old[i].ModRevision},
				}
				expect(t, &pb.TxnRequest{
					Compare: []*pb.Compare{unchanged}, Success: ops(fresh[i : i+1]), Failure: ops([]*pb.RangeRequest{{Key: old[i].Key}}),
				}, (*pb.TxnResponse).GetSucceeded)
			})
			t.wantStored(fresh)
		}},
		{name: "txn-update", covers: "kvctl txn", where: "kvctl @ small", n: 2, run: func(t *turn) {
			old, fresh := t.create(t.n, 0), t.newPuts(t.n)
			t.each(func(t *turn, i int) {
				c := t.ctl("txn")
				c.input = fmt.Appendf(nil, "mod(%q) = \"%d\"\n\nput %[1]s %[3]s\n\nget %[1]s\n\n",
					old[i].Key, old[i].ModRevision, fresh[i].Value)
				t.contains(t.run(c), "SUCCESS")
			})
			t.wantStored(fresh)
		}},
		{name: "txn-100-puts", where: "grpc json @ small; grpc @ three", n: 10, run: func(t *turn) {
			fresh := t.newPuts(100 * t.n)
			t.each(func(t *turn, i int) { t.send(&pb.TxnRequest{Success: ops(fresh[100*i:][:100])}) })
			t.wantStored(fresh)
		}},
		{name: "txn-nested", where: "grpc @ small", n: 60, run: func(t *turn) {
			fresh := t.newPuts(t.n)
			t.each(func(t *turn, i int) {
				t.send(&pb.TxnRequest{Success: ops([]*pb.TxnRequest{{Success: ops(fresh[i : i+1])}})})
			})
			t.wantStored(fresh)
		}},
	}
}

// newPuts returns puts of the first n keys below the scratch prefix, in the order of their keys.
func (t *turn) newPuts(n int) (all []*pb.PutRequest) {
	for i := range n {
		key := fmt.Appendf(nil, "%s%0*d", t.scratch, t.store.KeyBytes-len(t.scratch), i)
		all = append(all, &pb.PutRequest{Key: key, Value: t.store.value(t.rand)})
	}
	return all
}

// create writes the first n keys below the scratch prefix, and returns them.
func (t *turn) create(n int, lease int64) (created []*mvccpb.KeyValue) {
	for batch := range slices.Chunk(t.newPuts(n), 1000) {
		for _, put := range batch {
			put.Lease = lease
		}
		revision := call[*pb.TxnResponse](t.direct(), &pb.TxnRequest{Success: ops(batch)}).Header.Revision
		for _, put := range batch {
			created = append(created, &mvccpb.KeyValue{
				Key: put.Key, Value: put.Value, CreateRevision: revision, ModRevision: revision, Version: 1,
			})
		}
	}
	return created
}

// wantStored checks that the scratch prefix has exactly what the puts have written.
func (t *turn) wantStored(puts []*pb.PutRequest) {
	stored := call[*pb.RangeResponse](t.direct(), prefixRange(t.scratch)).Kvs
	t.want(slices.EqualFunc(stored, puts, func(kv *mvccpb.KeyValue, put *pb.PutRequest) bool {
		return bytes.Equal(kv.Key, put.Key) && bytes.Equal(kv.Value, put.Value) && kv.Lease == put.Lease
	}), "the %d stored keys are not the %d that were written", len(stored), len(puts))
}

// puts times puts with the options that set chooses, of new keys or existing ones.
func puts(exist bool, set func(*turn, *pb.PutRequest)) func(*turn) {
	return func(t *turn) {
		var old []*mvccpb.KeyValue
		if exist {
			old = t.create(t.n, 0)
		}
		requests := t.newPuts(t.n)
		for _, r := range requests {
			set(t, r)
		}
		t.each(func(t *turn, i int) {
			expect(t, requests[i], func(resp *pb.PutResponse) bool {
				return resp.Header.GetRevision() > t.store.revision() && (!requests[i].PrevKv || sameKeyValue(resp.PrevKv, old[i]))
			})
		})
		for i, r := range requests {
			if r.IgnoreValue {
				r.Value = old[i].Value
			}
		}
		t.wantStored(requests)
	}
}

// deletesPrefix times the deletion of a tenth as many keys as the store has.
func deletesPrefix(prevKV bool) func(*turn) {
	return func(t *turn) {
		old := t.create(t.store.size/10, 0)
		req := &pb.DeleteRangeRequest{Key: []byte(t.scratch), RangeEnd: prefixEnd(t.scratch), PrevKv: prevKV}
		t.timed(func() {
			expect(t, req, func(r *pb.DeleteRangeResponse) bool {
				return int(r.Deleted) == len(old) && (!prevKV || slices.EqualFunc(r.PrevKvs, old, sameKeyValue))
			})
		})
		t.wantCount(t.scratch, 0)
	}
}
