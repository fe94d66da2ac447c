package main

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// The baselines that read do so through kvctl in a cell of kvctl, and otherwise through gRPC.

func plainGet() baseline { return baseline{"get of one key", reads(anyKey)} }

func plainPut() baseline { return baseline{"put", puts(false, func(*turn, *pb.PutRequest) {})} }

// plainPuts writes one key for each of so many in the store.
func plainPuts(oneIn int) baseline {
	return baseline{"transactions of 128 puts, through gRPC", func(t *turn) {
		puts := t.newPuts(t.store.size / oneIn)
		t.timed(func() {
			for batch := range slices.Chunk(puts, 128) {
				t.direct().send(&pb.TxnRequest{Success: ops(batch)})
			}
		})
		t.wantStored(puts)
	}}
}

func plainRange() baseline {
	return baseline{"get of all keys", reads(func(*turn) *pb.RangeRequest { return prefixRange(dataPrefix) })}
}

func plainKeys() baseline {
	return baseline{"get --keys-only of all keys", reads(func(*turn) *pb.RangeRequest {
		return &pb.RangeRequest{Key: []byte(dataPrefix), RangeEnd: prefixEnd(dataPrefix), KeysOnly: true}
	})}
}

// needle returns a text, and the number of keys whose value has it.
func (s *store) needle() (text string, matches int) {
	part := s.below(dataPrefix)[s.size/2].Value[:12]
	for _, kv := range s.below(dataPrefix) {
		if bytes.Contains(kv.Value, part) {
			matches++
		}
	}
	return string(part), matches
}

// browsingRows are the commands of kvctl that etcdctl lacks, and that only read.
func browsingRows() []row {
	const where = "kvctl @ small large"
	// lists is a row whose output has a part as often as want says.
	lists := func(name, covers string, base baseline, line func(*store) (line, part string, want int)) row {
		return row{name: name, covers: covers, where: where, linear: true, baseline: base, run: func(t *turn) {
			line, part, want := line(t.store)
			t.each(func(t *turn, _ int) { t.occurs(t.run(t.ctl(line)), part, want) })
		}}
	}
	// diagnoses checks only the count of members, because the other findings depend on the machine.
	diagnoses := func(line string) func(*turn) {
		return func(t *turn) {
			c := t.ctl(line)
			c.maxExit = 1
			t.runs(c, fmt.Sprintf("%d of %[1]d ", t.site.members))
		}
	}
	return []row{
		lists("ls", "kvctl ls", plainKeys(), func(*store) (string, string, int) { return "ls " + dataPrefix, dataPrefix, 10 }),
		lists("ls-tree", "", plainKeys(), func(s *store) (string, string, int) { return "ls --tree " + dataPrefix, "-x", s.size }),
		lists("find-name", "kvctl find", plainKeys(), func(*store) (string, string, int) { return "find 0000042-", dataPrefix, 1 }),
		lists("find-value", "", plainRange(), func(s *store) (string, string, int) {
			text, matches := s.needle()
			return "find --values --prefix " + dataPrefix + " " + text, dataPrefix, matches
		}),
		lists("export", "kvctl export", plainRange(), func(s *store) (string, string, int) {
			return "export " + dataPrefix, `"key":`, s.size
		}),
		{name: "diff", covers: "kvctl diff", where: where, linear: true, baseline: plainRange(), run: func(t *turn) {
			c := t.ctl(fmt.Sprint("diff --rev=", t.store.pastRevision), dataPrefix, dataPrefix)
			c.maxExit = 1
			t.timed(func() {
				out := t.run(c)
				t.occurs(out, "~ "+dataPrefix, t.store.changed())
				t.occurs(out, "- "+dataPrefix, t.store.size/50)
			})
		}},
		{name: "history", covers: "kvctl history", where: where, n: 2, baseline: plainGet(), run: func(t *turn) {
			t.each(func(t *turn, _ int) { t.occurs(t.run(t.ctl("history -w json", hotKey)), `"revision"`, hotVersions) })
		}},
		{
			name: "top", covers: "kvctl top", where: where, linear: true, baseline: plainKeys(),
			run: prints("top --time=0", largeKey, tenthPrefix),
		},
		{name: "doctor", covers: "kvctl doctor", where: where + " three", baseline: plainGet(), run: diagnoses("doctor")},
		{name: "overview", covers: "kvctl status", where: where + " three", baseline: plainGet(), run: diagnoses("status")},
	}
}

// changed returns the number of data keys whose value differs from that at pastRevision.
func (s *store) changed() (n int) {
	for _, kv := range s.below(dataPrefix) {
		if kv.Version > 1 && !bytes.Equal(kv.Value, within(s.past, kv.Key, nil)[0].Value) {
			n++
		}
	}
	return n
}

// copyingRows are the commands that write what they have read.
func copyingRows() []row {
	const where = "kvctl @ small large"
	wantCopy := func(t *turn) {
		copied := call[*pb.RangeResponse](t.direct(), prefixRange(t.scratch)).Kvs
		t.want(slices.EqualFunc(copied, t.store.below(tenthPrefix), func(a, b *mvccpb.KeyValue) bool {
			return bytes.Equal(a.Key[len(t.scratch):], b.Key[len(tenthPrefix):]) && bytes.Equal(a.Value, b.Value)
		}), "the %d copied keys differ from their source", len(copied))
	}
	return []row{
		{name: "import", covers: "kvctl import", where: where, linear: true, baseline: plainPuts(10), run: func(t *turn) {
			export := t.file("export.jsonl", func(t *turn, path string) {
				t.must(os.WriteFile(path, t.run(t.ctl("export", tenthPrefix)), 0o600))
			})
			t.runs(t.ctl("import --prefix", tenthPrefix, "--dest-prefix", t.scratch, export))
			wantCopy(t)
		}},
		{name: "make-mirror", covers: "kvctl make-mirror", where: "kvctl @ small", run: func(t *turn) {
			source := t.store.below(tenthPrefix)
			last := t.scratch + string(source[len(source)-1].Key[len(tenthPrefix):])
			c := t.ctl("make-mirror --prefix", tenthPrefix, "--dest-prefix", t.scratch, t.server.ClientURL)
			next := t.direct().status().Header.Revision + 1
			var isCopied atomic.Bool
			c.until = func(int) bool { return isCopied.Load() && t.count(t.scratch) == len(source) }
			t.timed(func() {
				t.parallel(2, func(t *turn, i int) {
					if i == 0 {
						t.run(c)
						return
					}
					t.events(t.direct().watch(&pb.WatchCreateRequest{Key: []byte(last), StartRevision: next}), 1)
					isCopied.Store(true)
				})
			})
			wantCopy(t)
		}},
		{name: "edit", covers: "kvctl edit", where: where, n: 2, baseline: plainPut(), run: func(t *turn) {
			old, fresh := t.create(t.n, 0), t.newPuts(t.n)
			for i, put := range fresh {
				t.must(os.WriteFile(filepath.Join(t.dir, fmt.Sprint(i)), put.Value, 0o600))
			}
			t.each(func(t *turn, i int) {
				c := t.ctl("edit", string(old[i].Key))
				c.env = []string{fmt.Sprint("VISUAL=cp ", i)}
				t.run(c)
			})
			t.wantStored(fresh)
		}},
	}
}
