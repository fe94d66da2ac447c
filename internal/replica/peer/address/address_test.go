package address

import (
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/health"
	"kvd/internal/state/member"
)

const (
	old1, old2, old3 = "https://10.0.0.1:2380", "https://10.0.0.2:2380", "https://10.0.0.3:2380"
	new1, new2       = "https://10.0.1.1:2380", "https://10.0.1.2:2380"
	cluster          = 7
)

// settled returns the observations of member 1, which runs as instance 10 at its registered URL.
func settled() Observations {
	return Observations{
		Self: 1, Instance: 10, Cluster: cluster, Configured: []string{old1}, Settled: []string{old1},
		History: member.History{Applied: member.Position{Index: 10, Revision: 5}},
		Members: []member.Member{
			{ID: 1, Name: "one", PeerURLs: []string{old1}},
			{ID: 2, Name: "two", PeerURLs: []string{old2}},
			{ID: 3, Name: "three", PeerURLs: []string{old3}},
		},
	}
}

// moved returns the observations of member 1 at a new address, where another member has dialed it.
func moved() Observations {
	o := settled()
	o.Configured, o.DialedAt, o.Quorum = []string{new1}, []string{new1}, ShortGrace
	return o
}

func response(url string, id member.ID, instance Instance) Response {
	return Response{URL: url, Cluster: cluster, Member: id, Instance: instance, Claims: []string{url}}
}

// copyAt returns the response of another process that runs as member 1 and has applied the given index.
func copyAt(url string, index uint64) Response {
	r := response(url, 1, 11)
	r.History.Applied = member.Position{Index: index, Revision: 5}
	return r
}

func TestHintRequiresSameClusterHistoryAndMember(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*Response)
		also   []Response
		want   string
	}{
		"a move":                           {want: new2},
		"a third member has the old URL":   {also: []Response{response(old2, 3, 30)}, want: new2},
		"another cluster":                  {change: func(r *Response) { r.Cluster++ }},
		"another history":                  {change: func(r *Response) { r.History.Applied = member.Position{Index: 10, Revision: 6} }},
		"another member":                   {change: func(r *Response) { r.Member = 9 }},
		"a URL that it does not claim":     {change: func(r *Response) { r.Claims = []string{old2} }},
		"plaintext in a TLS cluster":       {change: func(r *Response) { r.URL = "http://10.0.1.2:2380" }},
		"the registered URL works":         {also: []Response{response(old2, 2, 20)}},
		"the original runs":                {also: []Response{response(old2, 2, 21)}},
		"the original runs an old version": {also: []Response{response(old2, 0, 0)}},
		"two copies":                       {also: []Response{response(new1, 2, 21)}},
	} {
		o, r := settled(), response(new2, 2, 20)
		if c.change != nil {
			c.change(&r)
		}
		o.Responses = append(c.also, r)
		if got := Decide(o).Hints[2]; got != c.want {
			t.Errorf("%s: the hint is %q, want %q", name, got, c.want)
		}
	}
}

func TestOnlyChangedAndReachableURLsArePublished(t *testing.T) {
	itself := []Response{response(new1, 1, 10)}
	for name, c := range map[string]struct {
		change          func(*Observations)
		publish, settle bool
	}{
		"a move":                     {func(*Observations) {}, true, false},
		"a move during an upgrade":   {func(o *Observations) { o.Settled = nil }, true, false},
		"no quorum":                  {func(o *Observations) { o.Quorum = 0 }, false, false},
		"within the grace period":    {func(o *Observations) { o.Quorum = 1 }, false, false},
		"updated before the restart": {func(o *Observations) { o.Settled = o.Configured }, false, false},
		"behind NAT":                 {func(o *Observations) { o.DialedAt = []string{new1, old1} }, false, true},
		"dialed by etcd":             {func(o *Observations) { o.DialedAt = []string{new1, ""} }, false, true},
		"reaches itself at both":     {func(o *Observations) { o.Responses = []Response{response(old1, 1, 10)} }, false, true},
		"a change to TLS":            {func(o *Observations) { o.Configured = []string{"http://10.0.0.1:2380"} }, false, true},
		"a lost configuration":       {func(o *Observations) { o.Configured = []string{"https://localhost:2380"} }, false, true},
		"unreachable":                {func(o *Observations) { o.DialedAt, o.Quorum = nil, SearchTime }, false, false},
		"reached only by itself":     {func(o *Observations) { o.DialedAt, o.Quorum, o.Responses = nil, SearchTime, itself }, false, false},
		"among etcd, too early":      {func(o *Observations) { o.DialedAt, o.Responses = nil, itself }, false, false},
		"among etcd, stale options":  {func(o *Observations) { o.DialedAt, o.Quorum, o.Responses, o.Settled = nil, LongGrace, itself, nil }, false, false},
		"single member":              {func(o *Observations) { o.DialedAt, o.Members, o.Responses = nil, o.Members[:1], itself }, true, false},
		"single, stale options":      {func(o *Observations) { o.DialedAt, o.Members, o.Responses, o.Settled = nil, o.Members[:1], itself, nil }, false, true},
	} {
		o := moved()
		c.change(&o)
		if d := Decide(o); slices.Equal(d.Publish, o.Configured) != c.publish || d.Settle != c.settle {
			t.Errorf("%s: %+v", name, d)
		}
	}
}

func TestUnreachableMemberSuggestsMemberUpdate(t *testing.T) {
	o := moved()
	o.DialedAt, o.Responses, o.Quorum = nil, []Response{response(new1, 1, 10)}, LongGrace
	if d := Decide(o); d.Publish != nil || d.State != health.Waiting {
		t.Errorf("at first: %+v", d)
	}
	o.Quorum = SearchTime
	if d := Decide(o); d.State != health.Blocked || !strings.Contains(d.Text, "kvctl member update 1 --peer-urls="+new1) {
		t.Errorf("later: %+v", d)
	}
}

func TestUpgradedMemberBehindNATDoesNotReportMove(t *testing.T) {
	o := moved()
	o.Settled, o.DialedAt, o.Quorum = nil, nil, 0
	if d := Decide(o); d.State != "" {
		t.Errorf("at first: %+v", d)
	}
	o.Running = SearchTime
	if d := Decide(o); !strings.Contains(d.Text, "whether it has moved") {
		t.Errorf("later: %+v", d)
	}
	o.DialedAt = []string{old1}
	if d := Decide(o); d.State != "" {
		t.Errorf("once it is dialed: %+v", d)
	}
}

func TestMembersSwapAddressesThroughAlias(t *testing.T) {
	o := moved()
	o.Configured, o.DialedAt, o.Responses = []string{old2}, []string{old2}, []Response{response(old1, 2, 20), response(old2, 1, 10)}
	d := Decide(o)
	if !slices.Equal(d.Publish, []string{"https://10.0.0.2:02380"}) || !maps.Equal(d.Hints, map[member.ID]string{2: old1}) {
		t.Fatalf("first step: %+v", d)
	}
	o.Members[0].PeerURLs, o.DialedAt = d.Publish, d.Publish
	if d := Decide(o); d.Publish != nil || d.Settle || d.State != health.Waiting {
		t.Errorf("while the address is taken: %+v", d)
	}
	o.Members[1].PeerURLs = []string{old1}
	if d := Decide(o); !slices.Equal(d.Publish, o.Configured) {
		t.Errorf("last step: %+v", d)
	}
}

func TestCloneStaysIsolatedAfterOriginalStops(t *testing.T) {
	o := moved()
	o.Responses = []Response{copyAt(old1, 10)}
	o.Clone, o.Responses = Decide(o).Clone, nil
	d := Decide(o)
	if d.Clone.Original != old1 || d.Publish != nil || d.State != health.Blocked || o.Claims() != nil {
		t.Errorf("%+v", d)
	}
	if !strings.Contains(d.Text, "delete member/kvd/clone.json") {
		t.Errorf("the notice does not say how to overrule the verdict: %s", d.Text)
	}
}

func TestSuspicionIsolatesMemberWithoutVerdict(t *testing.T) {
	rejected := settled()
	rejected.Rejected = true
	denied := moved()
	denied.Denied = LongGrace
	for name, c := range map[string]struct {
		o         Observations
		responses []Response
	}{
		"it lists the copy of another member": {moved(), []Response{response(old2, 2, 20), response(new2, 2, 21)}},
		"etcd has its old address":            {moved(), []Response{response(old1, 0, 0)}},
		"a stale copy has its old address":    {moved(), []Response{copyAt(old1, 9)}},
		"its name leads to a stale copy":      {rejected, []Response{copyAt(old1, 9)}},
		"denied because of a stale copy":      {denied, []Response{copyAt(old1, 9)}},
	} {
		o := c.o
		o.Responses, o.Listed = c.responses, []string{new1, new2}
		o.Clone = Decide(o).Clone
		o.Responses, o.Rejected, o.Denied = nil, false, 0
		d := Decide(o)
		if !d.Clone.Isolated() || d.Publish != nil || d.State != health.Blocked || o.Claims() != nil {
			t.Errorf("%s: the member is not isolated: %+v", name, d)
		}
		if d.Clone.Original != "" || strings.Contains(d.Text, "delete") {
			t.Errorf("%s: there is a verdict: %+v", name, d)
		}
		o.Responses = []Response{copyAt(old1, 11)}
		if got := Decide(o).Clone; got != (CloneStatus{Original: old1}) {
			t.Errorf("%s: once the original responds, the status is %+v", name, got)
		}
	}
}

func TestRejectionOrDenialIsVerdictOnlyWithEvidence(t *testing.T) {
	itself := response(old1, 1, 10)
	knownClone := copyAt(old1, 10)
	knownClone.Clone = true
	for name, c := range map[string]struct {
		o         Observations
		rejected  bool
		denied    time.Duration
		responses []Response
		want      string
	}{
		"rejected, and the original responds":  {settled(), true, 0, []Response{copyAt(old1, 10)}, old1},
		"rejected, and nothing responds":       {settled(), true, 0, nil, ""},
		"rejected for a stale copy":            {settled(), true, 0, []Response{itself, copyAt(new1, 9)}, ""},
		"rejected at the original's old URL":   {settled(), true, 0, []Response{itself, copyAt(new1, 11)}, new1},
		"denied":                               {moved(), false, LongGrace, nil, old1},
		"denied a moment ago":                  {moved(), false, 1, nil, ""},
		"denied, but it has both addresses":    {moved(), false, LongGrace, []Response{itself}, ""},
		"a known clone has taken its last URL": {moved(), false, 0, []Response{knownClone}, ""},
	} {
		c.o.Rejected, c.o.Denied, c.o.Responses = c.rejected, c.denied, c.responses
		if got := Decide(c.o).Clone; got != (CloneStatus{Original: c.want}) {
			t.Errorf("%s: the status is %+v, want the original %q", name, got, c.want)
		}
	}
}

func TestMemberRejectsAndReportsCloneOfAnother(t *testing.T) {
	o := moved()
	o.Responses = []Response{response(old2, 2, 20)}
	if o.OriginalOf(2, 21) != old2 || o.OriginalOf(2, 20) != "" || o.OriginalOf(3, 30) != "" {
		t.Error("only instance 21 is a clone")
	}
	o.Responses = append(o.Responses, response(new2, 2, 21))
	if d := Decide(o); d.Clone.Isolated() || d.State != health.Blocked || !strings.Contains(d.Text, "member two runs twice") {
		t.Errorf("%+v", d)
	}
}

func TestMovedMemberWithoutQuorumReportsRemedy(t *testing.T) {
	o := moved()
	o.Quorum = 0
	if d := Decide(o); d.State != health.Waiting || !strings.Contains(d.Text, "has not found member two, member three") {
		t.Errorf("at first: %+v", d)
	}
	o.Running = SearchTime
	if d := Decide(o); d.State != health.Blocked || !strings.Contains(d.Text, "initial-cluster") {
		t.Errorf("later: %+v", d)
	}
	o.Responses = []Response{response(new2, 0, 0)}
	if d := Decide(o); d.State != health.Blocked || !strings.Contains(d.Text, new2+" runs etcd") {
		t.Errorf("beside etcd: %+v", d)
	}
}

func TestRestoredMemberReplacesTheDefaultURL(t *testing.T) {
	const registered = "http://localhost:2380"
	o := moved()
	o.Members = []member.Member{{ID: 1, PeerURLs: []string{registered}}}
	o.DialedAt, o.Settled, o.Responses = nil, nil, []Response{response(registered, 1, 10)}
	if d := Decide(o); d.Publish != nil {
		t.Errorf("a URL that does not reach the member is published: %+v", d)
	}
	o.Responses = append(o.Responses, response(new1, 1, 10))
	if d := Decide(o); !slices.Equal(d.Publish, o.Configured) {
		t.Errorf("the configured URL is not published: %+v", d)
	}
}
