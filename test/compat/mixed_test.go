package compat

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The members of a mixedPair.
const (
	viaEtcd = 0
	viaKvd  = 1
)

// A mixedPair is a cluster of one older etcd and one kvd, with authentication enabled. Both members
// apply every log entry, so a rule that differs leaves them in different states.
type mixedPair struct {
	t      *testing.T
	sides  [2]*side
	tokens map[string]string // by user
}

// A mixedOp is a request that a user sends to one member.
type mixedOp struct {
	op
	via  int
	user string // empty for an anonymous request
}

func (o mixedOp) String() string {
	return fmt.Sprintf("%q via %s: %s", o.user, []string{"etcd", "kvd"}[o.via], o.op)
}

func newMixedPair(t *testing.T, old oracle.OlderEtcd) *mixedPair {
	t.Helper()
	c := oracle.StartCluster(t, []oracle.Binary{old.Binary(t)}, oracle.ClusterOptions{Size: 2, Member: func(_ int, o *oracle.Options) {
		o.Args = []string{"--bcrypt-cost=4", "--strict-reconfig-check=false", "--snapshot-count=100"}
		o.Env = append(slices.Clone(asEtcd), oracle.OneProcessor)
	}})
	p := &mixedPair{t: t, tokens: map[string]string{}}
	for i, m := range c.Members {
		p.sides[i] = newSide(t, m)
	}
	c.Members[viaKvd].Binary = oracle.UnderTest(t)
	p.restart(viaKvd)
	for _, name := range []string{"root", "ann", "bob"} {
		p.setUp(authOp("UserAdd", &pb.AuthUserAddRequest{Name: name, Password: passwordOf(name)}))
		p.setUp(authOp("RoleAdd", &pb.AuthRoleAddRequest{Name: name}))
		p.setUp(authOp("UserGrantRole", &pb.AuthUserGrantRoleRequest{User: name, Role: name}))
	}
	p.setUp(grantPermission("ann", authpb.READWRITE, "a", "c"))
	p.setUp(grantPermission("ann", authpb.WRITE, "c", "d"))
	p.setUp(grantPermission("bob", authpb.READWRITE, "\x00", "\x00"))
	p.setUp(authOp("AuthEnable", &pb.AuthEnableRequest{}))
	return p
}

func passwordOf(user string) string { return "password of " + user }

// setUp repeats a request as root until it has taken effect.
func (p *mixedPair) setUp(o op) {
	p.t.Helper()
	testkit.Retry(p.t, o.String(), func(context.Context) error {
		if a := p.send(mixedOp{o, viaEtcd, "root"}); a.msg == nil && !strings.Contains(a.text, "already exists") {
			return fmt.Errorf("%s", a)
		}
		return nil
	})
}

// restart kills a member and starts it again.
func (p *mixedPair) restart(i int) {
	p.t.Helper()
	s := p.sides[i]
	s.member.Kill()
	s.member.Restart()
	s.conn = s.member.Dial()
}

// send sends a request, and logs in first if the user has no valid token.
func (p *mixedPair) send(o mixedOp) (a answer) {
	s := p.sides[o.via]
	for range 2 {
		if o.user != "" && p.tokens[o.user] == "" {
			login := &pb.AuthenticateResponse{}
			s.call(nil, "/etcdserverpb.Auth/Authenticate", &pb.AuthenticateRequest{Name: o.user, Password: passwordOf(o.user)}, login)
			p.tokens[o.user] = login.Token // The request is anonymous if the login has failed.
		}
		o.md = nil
		if token := p.tokens[o.user]; token != "" {
			o.md = metadata.Pairs("token", token)
		}
		if a = s.send(o.op); !strings.Contains(a.text, rpctypes.ErrInvalidAuthToken.Error()) {
			break
		}
		delete(p.tokens, o.user)
	}
	return a
}

// A stateQuery reads a part of the replicated state from one member.
type stateQuery struct {
	op
	describe func(proto.Message) string
}

// keysQuery is linearizable, so the member has applied all earlier requests when it responds.
func keysQuery() stateQuery {
	return stateQuery{kv("Range", &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}), func(m proto.Message) string {
		r := m.(*pb.RangeResponse)
		lines := []string{fmt.Sprint("revision ", r.Header.Revision)}
		for _, kv := range r.Kvs {
			lines = append(lines, fmt.Sprintf("key %q: %d bytes %.20q, created %d, modified %d, version %d, lease %d",
				kv.Key, len(kv.Value), kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease))
		}
		return strings.Join(lines, "\n")
	}}
}

// allQueries reads the keys, their history, leases, auth revision, alarms and members.
func allQueries() []stateQuery {
	return []stateQuery{
		keysQuery(),
		{maintenance("HashKV", &pb.HashKVRequest{}), func(m proto.Message) string {
			r := m.(*pb.HashKVResponse)
			return fmt.Sprintf("hash %d, compacted at %d", r.Hash, r.CompactRevision)
		}},
		{lease("LeaseLeases", &pb.LeaseLeasesRequest{}), func(m proto.Message) string {
			return sortedTexts("lease", m.(*pb.LeaseLeasesResponse).Leases)
		}},
		{authOp("AuthStatus", &pb.AuthStatusRequest{}), func(m proto.Message) string {
			r := m.(*pb.AuthStatusResponse)
			return fmt.Sprintf("authentication %t, revision %d", r.Enabled, r.AuthRevision)
		}},
		{maintenance("Alarm", &pb.AlarmRequest{}), func(m proto.Message) string {
			return sortedTexts("alarm", m.(*pb.AlarmResponse).Alarms)
		}},
		{cluster("MemberList", &pb.MemberListRequest{}), func(m proto.Message) string {
			return sortedTexts("member", m.(*pb.MemberListResponse).Members)
		}},
	}
}

func sortedTexts[M proto.Message](label string, messages []M) string {
	var lines []string
	for _, m := range messages {
		lines = append(lines, label+" "+text(m))
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

// state returns the results of the queries at one member, as lines.
func (p *mixedPair) state(via int, queries []stateQuery) (lines []string) {
	p.t.Helper()
	for _, q := range queries {
		testkit.Retry(p.t, q.method, func(context.Context) error {
			for _, s := range p.sides {
				if !s.member.Running() {
					p.t.Fatalf("%s has exited", s.member.Binary.Name)
				}
			}
			a := p.send(mixedOp{q.op, via, "root"})
			if a.msg == nil {
				return fmt.Errorf("%s", a)
			}
			lines = append(lines, strings.Split(q.describe(a.msg), "\n")...)
			return nil
		})
	}
	return lines
}

// compare returns how the members' states differ, or nil. A request that timed out can still be
// applied between two reads, so a difference counts only if a second pair of reads confirms it.
func (p *mixedPair) compare(queries ...stateQuery) *difference {
	p.t.Helper()
	var previous [2][]string
	for {
		etcd, kvd := p.state(viaEtcd, queries), p.state(viaKvd, queries)
		if slices.Equal(etcd, kvd) {
			return nil
		}
		if slices.Equal(etcd, previous[viaEtcd]) && slices.Equal(kvd, previous[viaKvd]) {
			return &difference{"the members' states differ", linesOnlyIn(etcd, kvd), linesOnlyIn(kvd, etcd)}
		}
		previous = [2][]string{etcd, kvd}
	}
}

func linesOnlyIn(a, b []string) string {
	return strings.Join(slices.DeleteFunc(slices.Clone(a), func(line string) bool { return slices.Contains(b, line) }), "; ")
}

// compareRows stops both members, and compares the rows that no hash covers.
func (p *mixedPair) compareRows() {
	p.t.Helper()
	var rows [2]map[string]string
	for i, s := range p.sides {
		s.member.Stop()
		rows[i] = s.member.Rows(p.t, "auth", "authUsers", "authRoles", "lease", "alarm")
	}
	if !maps.Equal(rows[viaEtcd], rows[viaKvd]) {
		p.t.Errorf("the stored rows differ\n  etcd: %q\n  kvd:  %q", rows[viaEtcd], rows[viaKvd])
	}
}

// Random requests of several users go through both members. The sequences avoid the cases that
// TestOlderEtcdDivergesOnlyAsDocumented covers.
func TestOlderEtcdAppliesEntriesAsKvdDoes(t *testing.T) {
	t.Parallel()
	sequences, length := uint64(1), 300
	if testkit.IsLong() {
		sequences, length = 6, 2000
	}
	for i, old := range oracle.OlderEtcds() {
		for n := range sequences {
			seed := testkit.FirstSeed() + uint64(i)*sequences + n
			t.Run(fmt.Sprintf("%s/seed=%d", old.Name, seed), func(t *testing.T) {
				t.Parallel()
				runMixedSequence(t, old, seed, length)
			})
		}
	}
}

func runMixedSequence(t *testing.T, old oracle.OlderEtcd, seed uint64, length int) {
	p := newMixedPair(t, old)
	g := &mixedGenerator{
		generator: generator{Rand: rand.New(rand.NewPCG(seed, 0)), model: newModel(), limits: variants[0].limits},
		old:       old, learnerURL: "http://" + testkit.FreeAddress(t),
	}
	var recent []string
	defer func() {
		if t.Failed() {
			t.Logf("the last requests were:\n%s", strings.Join(recent[max(0, len(recent)-12):], "\n"))
		}
	}()
	accepted := 0
	for n := 1; n <= length; n++ {
		o := g.next()
		a := p.send(o)
		g.learn(o.op, a)
		recent = append(recent, fmt.Sprintf("%5d %s => %s", n, o, clip(a.String(), 200)))
		if a.msg != nil {
			accepted++
		}
		if n == length/3 || n == 2*length/3 {
			p.restart(n / (length / 3) % 2)
		}
		queries := []stateQuery{keysQuery()}
		if n%10 == 0 {
			queries = allQueries()
		}
		if d := p.compare(queries...); d != nil {
			t.Fatalf("after request %d: %v", n, d)
		}
	}
	p.compareRows()
	t.Logf("%d of %d requests were accepted; the revision is %d", accepted, length, g.model.revision)
	if accepted < length/5 || accepted == length {
		t.Error("the sequence does not mix accepted and rejected requests")
	}
}
