package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// ui makes a request of the web UI.
func (t *turn) ui(path, format string, args ...any) []byte {
	body := fmt.Appendf(nil, format, args...)
	return t.readAll(t.request(http.MethodPost, t.server.ui+"/api/"+path, body, "Content-Type", "application/json"))
}

func uiRows() []row {
	const where = "http @ small large"
	view := func(path, request, part string) row {
		return row{name: "ui-" + path, where: where, n: 20, baseline: plainGet(), run: func(t *turn) {
			t.each(func(t *turn, _ int) { t.contains(t.ui(path, "%s", request), part) })
		}}
	}
	const hot = `{"Key":"` + hotKey + `"}`
	return []row{
		view("visitor", "{}", `"member":"m1"`),
		view("cluster", "{}", `"name":"m1"`),
		view("findings", "{}", "quorum"),
		view("curves", "{}", `"points"`),
		view("usage", "{}", `"callers"`),
		view("access", "{}", user),
		view("key", hot, fmt.Sprintf(`"version":%d,`, hotVersions)),
		view("value", `{"Key":"`+largeKey+`"}`, `"value":`),
		view("past", hot, fmt.Sprintf(`"version":%d,`, hotVersions)),
		view("compare", hot, `"right":`),
		view("draft", hot, `"text":"`),
		view("review", hot, `"bytes":0`),
		view("changes", `{"Prefix":"`+hotKey+`"}`, `"next":`),
		view("leases", "{}", `"leases":[{`),
		view("lease", `{"Lease":"1"}`, fmt.Sprint(leaseSeconds)),
		{name: "ui-locks", where: where, linear: true, baseline: plainKeys(), run: func(t *turn) {
			t.timed(func() { t.contains(t.ui("locks", "{}"), `"locks":`) })
		}},
		{name: "ui-keys", where: where, linear: true, baseline: plainKeys(), run: func(t *turn) {
			t.timed(func() { t.contains(t.ui("keys", `{"Prefix":%q,"Separator":"/"}`, dataPrefix), tenthPrefix) })
		}},
		{name: "ui-search", where: where, linear: true, baseline: plainRange(), run: func(t *turn) {
			text, want := t.store.needle()
			var page struct {
				Matches []struct{}
				Next    string
			}
			got := 0
			t.timed(func() {
				for isFirst := true; isFirst || page.Next != ""; isFirst = false {
					body := t.ui("search", `{"Text":%q,"Prefix":%q,"From":%q}`, text, dataPrefix, page.Next)
					page.Next, page.Matches = "", nil
					t.must(json.Unmarshal(body, &page))
					got += len(page.Matches)
				}
			})
			t.want(got == want, "%d matches, want %d", got, want)
		}},
	}
}

func uiEditRows() []row {
	const where = "http @ small large"
	// revisionIn returns the revision that a response names.
	revisionIn := func(t *turn, body []byte) string {
		var resp struct{ Revision string }
		t.must(json.Unmarshal(body, &resp))
		return resp.Revision
	}
	return []row{
		{name: "ui-put", where: where, n: 20, baseline: plainPut(), run: func(t *turn) {
			requests := t.newPuts(t.n)
			t.each(func(t *turn, i int) { t.ui("put", `{"Key":%q,"text":%q}`, requests[i].Key, requests[i].Value) })
			t.wantStored(requests)
		}},
		{name: "ui-delete-restore", where: where, n: 20, baseline: plainPut(), run: func(t *turn) {
			old := t.create(t.n, 0)
			t.each(func(t *turn, i int) {
				deleted := revisionIn(t, t.ui("delete", `{"Key":%q,"Revision":"%d"}`, old[i].Key, old[i].ModRevision))
				t.ui("restore", `{"Key":%q,"Source":"%d","Absent":%q}`, old[i].Key, old[i].ModRevision, deleted)
			})
			t.wantRecreated(old)
		}},
		{name: "ui-delete-restore-prefix", where: where, linear: true, baseline: plainPuts(100), run: func(t *turn) {
			old := t.create(min(t.store.size/100, 10_000), 0) // The web UI deletes no more.
			t.timed(func() {
				reviewed := revisionIn(t, t.ui("review-prefix", `{"Prefix":%q}`, t.scratch))
				deleted := revisionIn(t, t.ui("delete-prefix", `{"Prefix":%q,"Confirmation":%[1]q,"Revision":%q}`, t.scratch, reviewed))
				t.ui("restore-prefix", `{"Prefix":%q,"Revision":%q}`, t.scratch, deleted)
			})
			t.wantRecreated(old)
		}},
	}
}

// wantRecreated checks that the scratch prefix has the old keys and values, and that they were created again.
func (t *turn) wantRecreated(old []*mvccpb.KeyValue) {
	stored := call[*pb.RangeResponse](t.direct(), prefixRange(t.scratch)).Kvs
	t.want(slices.EqualFunc(stored, old, func(a, b *mvccpb.KeyValue) bool {
		return bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value) && a.CreateRevision > b.CreateRevision
	}), "the %d stored keys are not the %d that were deleted", len(stored), len(old))
}
