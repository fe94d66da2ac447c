package peer

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

func TestExtentExceedsWhatWasKeptOnlyWithNewerWrites(t *testing.T) {
	kept := Extent{Cluster: 7, Revision: 20, Log: LogEnd{2, 30}}
	for name, c := range map[string]struct {
		data, kept Extent
		want       bool
	}{
		"the same":                    {kept, kept, false},
		"a higher revision":           {Extent{Cluster: 8, Revision: 21}, kept, true},
		"its last write was applied":  {Extent{7, 21, LogEnd{2, 30}}, kept, false},
		"a write that is not applied": {Extent{7, 19, LogEnd{2, 31}}, kept, true},
		"fewer writes, in a new term": {Extent{7, 15, LogEnd{3, 25}}, kept, true},
		"an older cluster's long log": {Extent{6, 15, LogEnd{9, 900}}, kept, false},
		"a snapshot was restored":     {Extent{7, 19, LogEnd{2, 31}}, Extent{0, 20, LogEnd{2, 30}}, true},
		"nothing was recorded":        {kept, Extent{}, false},
	} {
		if got := c.data.Exceeds(c.kept); got != c.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}

func TestOnlyASuccessorReportsRemovalsToAnotherCluster(t *testing.T) {
	const removed, unknown = 0xb, 0xc
	for _, c := range []struct {
		predecessors []member.ClusterID
		from         member.ID
		want         int
	}{
		{[]member.ClusterID{0x77}, unknown, http.StatusGone},
		{[]member.ClusterID{0x66}, removed, http.StatusGone},
		{[]member.ClusterID{0x66}, unknown, http.StatusPreconditionFailed},
		{nil, removed, http.StatusPreconditionFailed},
	} {
		database, rows := memstore.New(), &store.Batch{}
		member.WritePredecessors(c.predecessors, rows)
		testkit.Must(t, database.Commit(store.ConsistentIndex{Index: 1, Term: 1}, rows))
		members := testkit.Value(member.Load(testkit.Value(database.Read())(t)))(t)
		members.Apply(member.Change{Type: raftpb.ConfChangeRemoveNode, ID: removed}, &store.Batch{})
		a := newMember(t, 0xa)
		a.Follow(members.View())
		header := with(peerHeaders(c.from), headerCluster, "77")
		if got, _, _ := request(t, http.MethodGet, a.url+"/raft/stream/message/"+c.from.String(), header, nil); got != c.want {
			t.Errorf("%+v: got status %d", c, got)
		}
	}
}

func TestOnlyItsSuccessorCanReportAMembersRemoval(t *testing.T) {
	const self, stolen, restored = 0xa, 0xb, 0xc
	for _, c := range []struct {
		certified   member.ID
		predecessor member.ClusterID
		isTrusted   bool
	}{{restored, testCluster, true}, {stolen, testCluster, false}, {restored, 0x66, false}} {
		var sender *Sender
		a := newMember(t, self, func(o *Options, r *receivers) {
			o.MemberOf = func(*x509.Certificate) member.ID { return c.certified }
			r.Handlers.Side = func(_ context.Context, theirs Side) (Side, error) {
				sender = theirs.Sender
				return Side{}, nil
			}
		})
		a.Follow(viewOf(t, []member.Member{a.member()}, stolen))
		isReported := false
		a.OnRemovalReport(func(member.ID, time.Time) { isReported = true })
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			r.TLS = &tls.ConnectionState{PeerCertificates: []*x509.Certificate{{}}}
			a.serveSide(w, r)
		}))
		side := Side{
			Cluster: 0x77, Survivor: restored, Removed: []member.ID{self}, Predecessors: []member.ClusterID{c.predecessor},
			Sender: &Sender{Member: member.Member{ID: restored}},
		}
		request(t, http.MethodPost, server.URL+SidePath, nil, bytes.NewReader(testkit.Value(json.Marshal(side))(t)))
		server.Close()
		if isReported != c.isTrusted || (sender != nil) != c.isTrusted {
			t.Errorf("%+v: the removal was reported: %t, and the sender is %v", c, isReported, sender)
		}
	}
}
