package daemon

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
)

// These tests check a kvd member against etcd's security advisories about users and permissions.
// test/compat/ADVISORIES.md lists all advisories and the tests that cover the rest.

// advisoryFixture is a member with authentication enabled. The user ann may access keys that begin with
// "a", and bob may access nothing. Only root may access the keys "secret" and "leased"; the latter
// is attached to lease 7.
type advisoryFixture struct {
	t              *testing.T
	conn           *grpc.ClientConn
	root, ann, bob context.Context
}

func newAdvisoryFixture(t *testing.T) advisoryFixture {
	t.Helper()
	d := start(t, flags(t.TempDir(), "--bcrypt-cost=4")...)
	b := advisoryFixture{t: t, conn: dialRPC(t, d.client(t))}
	testkit.Value(pb.NewAuthClient(b.conn).UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "bob", Password: "bobpw"}))(t)
	usersOf(t, b.conn)
	b.root, b.ann, b.bob = logIn(t, b.conn, "root", "rootpw"), logIn(t, b.conn, "ann", "annpw"), logIn(t, b.conn, "bob", "bobpw")
	testkit.Value(pb.NewLeaseClient(b.conn).LeaseGrant(b.root, &pb.LeaseGrantRequest{ID: 7, TTL: 1000}))(t)
	for _, r := range []*pb.PutRequest{{Key: []byte("secret"), Value: []byte("s")}, {Key: []byte("leased"), Lease: 7}} {
		testkit.Value(pb.NewKVClient(b.conn).Put(b.root, r))(t)
	}
	return b
}

func (b advisoryFixture) denied(what string, err error) {
	b.t.Helper()
	wantStatus(b.t, what, err, codes.PermissionDenied, denied)
}

// CVE-2026-33413, GHSA-q8m4-xhhv-38mg: membership, alarm, lease and compaction requests were
// allowed without authentication, or for any user.
func TestAdvisoryEveryRPCChecksPermissions(t *testing.T) {
	b := newAdvisoryFixture(t)
	anonymous := t.Context()
	for who, ctx := range map[string]context.Context{"anonymous": anonymous, "bob": b.bob} {
		_, alarm := pb.NewMaintenanceClient(b.conn).Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE})
		_, compact := pb.NewKVClient(b.conn).Compact(ctx, &pb.CompactionRequest{Revision: 2})
		_, revoke := pb.NewLeaseClient(b.conn).LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 7})
		_, leases := pb.NewLeaseClient(b.conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
		_, add := pb.NewClusterClient(b.conn).MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:1"}})
		for call, err := range map[string]error{"alarm": alarm, "compact": compact, "revoke": revoke, "leases": leases, "add a member": add, "keep alive": b.keepAlive(ctx, 7)} {
			if code := status.Code(err); code != codes.PermissionDenied && (who == "bob" || code != codes.InvalidArgument) {
				t.Errorf("%s, %s: %v", who, call, err)
			}
		}
	}
	_, list := pb.NewClusterClient(b.conn).MemberList(anonymous, &pb.MemberListRequest{})
	wantStatus(t, "member list", list, codes.InvalidArgument, userEmpty)
	_, grant := pb.NewLeaseClient(b.conn).LeaseGrant(anonymous, &pb.LeaseGrantRequest{ID: 8, TTL: 10})
	wantStatus(t, "lease grant", grant, codes.InvalidArgument, userEmpty)
	_, state := pb.NewMaintenanceClient(b.conn).Status(anonymous, &pb.StatusRequest{})
	wantStatus(t, "status", state, codes.InvalidArgument, userEmpty)
}

func (b advisoryFixture) keepAlive(ctx context.Context, id int64) error {
	stream, err := pb.NewLeaseClient(b.conn).LeaseKeepAlive(ctx)
	testkit.Must(b.t, err)
	// Recv reports an early rejection.
	if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: id}); !errors.Is(err, io.EOF) {
		testkit.Must(b.t, err)
	}
	_, err = stream.Recv()
	return err
}

// CVE-2026-33343, GHSA-rfx7-8w68-q57q: operations in nested transactions were not authorized.
// CVE-2026-44283: neither were the previous value and the lease of a put in a transaction.
func TestAdvisoryPermissionsInsideTransactions(t *testing.T) {
	b := newAdvisoryFixture(t)
	inside := func(op *pb.RequestOp) *pb.TxnRequest {
		return &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{
			RequestTxn: &pb.TxnRequest{Failure: []*pb.RequestOp{op}},
		}}}}
	}
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("secret")}}}
	write := func(r *pb.PutRequest) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
	}
	erase := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}}}
	compare := &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("secret"), Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte("s")}}}}
	users := pb.NewAuthClient(b.conn)
	_, err := users.RoleGrantPermission(b.root, &pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: &authpb.Permission{
		PermType: authpb.WRITE, Key: []byte("w"),
	}})
	testkit.Must(t, err)
	for what, r := range map[string]*pb.TxnRequest{
		"read":                  inside(read),
		"write":                 inside(write(&pb.PutRequest{Key: []byte("secret")})),
		"erase":                 inside(erase),
		"compare":               {Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: compare}}}},
		"the value before":      {Success: []*pb.RequestOp{write(&pb.PutRequest{Key: []byte("w"), PrevKv: true})}},
		"nested before":         inside(write(&pb.PutRequest{Key: []byte("w"), PrevKv: true})),
		"another's lease":       {Success: []*pb.RequestOp{write(&pb.PutRequest{Key: []byte("a"), Lease: 7})}},
		"nested lease":          inside(write(&pb.PutRequest{Key: []byte("a"), Lease: 7})),
		"the branch not chosen": {Success: []*pb.RequestOp{write(&pb.PutRequest{Key: []byte("a")})}, Failure: []*pb.RequestOp{read}},
	} {
		_, err := pb.NewKVClient(b.conn).Txn(b.ann, r)
		b.denied(what, err)
	}
	got := testkit.Value(pb.NewKVClient(b.conn).Range(b.root, &pb.RangeRequest{Key: []byte("secret")}))(t)
	if len(got.Kvs) != 1 || string(got.Kvs[0].Value) != "s" {
		t.Errorf("the secret has become %v", got)
	}
}

// GHSA-xg4h-6gfc-h4m8: an open-ended watch was allowed for any user who could read its first key.
func TestAdvisoryOpenEndedWatch(t *testing.T) {
	b := newAdvisoryFixture(t)
	for _, c := range [][2]string{{"a", "\x00"}, {"a", "c"}, {"\x00", "\x00"}, {"", "\x00"}, {"secret", ""}} {
		stream := testkit.Value(pb.NewWatchClient(b.conn).Watch(b.ann))(t)
		testkit.Must(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: []byte(c[0]), RangeEnd: []byte(c[1])},
		}}))
		got := testkit.Value(stream.Recv())(t)
		if !got.Canceled || !strings.HasSuffix(got.CancelReason, denied) {
			t.Errorf("%q: %v", c, got)
		}
	}
}

// CVE-2023-32082, GHSA-3p4g-rcw5-8298: any user could list the keys of a lease.
func TestAdvisoryLeaseKeysRequirePermission(t *testing.T) {
	b := newAdvisoryFixture(t)
	got, err := pb.NewLeaseClient(b.conn).LeaseTimeToLive(b.ann, &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true})
	b.denied("keys", err)
	if len(got.GetKeys()) > 0 {
		t.Errorf("got %q", got.Keys)
	}
	if got, err = pb.NewLeaseClient(b.conn).LeaseTimeToLive(b.ann, &pb.LeaseTimeToLiveRequest{ID: 7}); err != nil || len(got.Keys) > 0 {
		t.Errorf("got %v, %v", got, err)
	}
}

// CVE-2021-28235, GHSA-gmph-wf7j-9gcm: the debug endpoints exposed a password.
func TestAdvisoryPasswordsOnDebugPages(t *testing.T) {
	d := start(t, flags(t.TempDir(), "--bcrypt-cost=4", "--enable-pprof", "--log-level=debug")...)
	conn := dialRPC(t, d.client(t))
	_, err := pb.NewAuthClient(conn).UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "bob", Password: "topsecret"})
	testkit.Must(t, err)
	usersOf(t, conn)
	_, err = pb.NewAuthClient(conn).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "bob", Password: "topsecret"})
	testkit.Must(t, err)
	_, err = pb.NewAuthClient(conn).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "root", Password: "topsecret"})
	wantStatus(t, "a wrong password", err, codes.InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
	for _, path := range []string{"/debug/requests", "/debug/events", "/debug/vars", "/debug/pprof/", "/metrics"} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+d.client(t)+path, nil)
		testkit.Must(t, err)
		status, _, body := roundTrip(t, http.DefaultClient, r)
		if strings.Contains(body, "topsecret") || strings.Contains(path, "requests") && status != http.StatusNotFound {
			t.Errorf("%s answers %d: %s", path, status, body)
		}
	}
	if strings.Contains(d.log.String(), "topsecret") {
		t.Errorf("it is in the log:\n%s", d.log)
	}
}

// CVE-2018-16886, GHSA-h6xx-pmxh-3wgp: requests through the JSON gateway were authenticated as the
// name in the member's certificate.
func TestAdvisoryGatewayCertificateAuthenticatesNoUser(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("root") // The member's own certificate has the name root.
	d := start(t, append(flags(t.TempDir()), "--bcrypt-cost=4",
		"--listen-client-urls=https://127.0.0.1:0", "--cert-file="+ca.File("root.crt"), "--key-file="+ca.File("root.key"),
		"--client-cert-auth", "--trusted-ca-file="+ca.CertFile,
	)...)
	usersOf(t, dialAs(t, ca, "root", d.client(t)))
	for _, name := range []string{"root", "ann"} {
		web := webClient(ca, ca.Issue(name))
		for path, body := range map[string]string{"/v3/kv/put": `{"key":"YQ=="}`, "/v3/auth/disable": `{}`, "/v3/cluster/member/list": `{}`} {
			r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, "https://"+d.client(t)+path, strings.NewReader(body)))(t)
			if status, _, answer := roundTrip(t, web, r); status != http.StatusBadRequest {
				t.Errorf("%s as %s: %d %s", path, name, status, answer)
			}
		}
	}
}

// This is not an advisory, but a similar bug in etcd 3.5: permissions were not checked while an
// alarm was active (etcd pull request 22386).
func TestAdvisoryPermissionsAreCheckedDuringAlarms(t *testing.T) {
	b := newAdvisoryFixture(t)
	_, err := pb.NewMaintenanceClient(b.conn).Alarm(b.root, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: 99})
	testkit.Must(t, err)
	_, err = pb.NewAuthClient(b.conn).AuthDisable(b.ann, &pb.AuthDisableRequest{})
	b.denied("disable", err)
	_, err = pb.NewKVClient(b.conn).DeleteRange(b.ann, &pb.DeleteRangeRequest{Key: []byte("secret")})
	b.denied("delete", err)
	_, err = pb.NewLeaseClient(b.conn).LeaseRevoke(b.ann, &pb.LeaseRevokeRequest{ID: 7})
	b.denied("revoke", err)
}

// CVE-2020-15115, GHSA-4993-m7g5-r9hh: passwords of any length are accepted. kvd also accepts them,
// because etcd's clients expect that, but it logs a warning. The limit on concurrent password
// checks bounds the rate of guessing.
func TestAdvisoryShortPasswordsCauseAWarning(t *testing.T) {
	d := start(t, flags(t.TempDir(), "--bcrypt-cost=4")...)
	testkit.Value(pb.NewAuthClient(dialRPC(t, d.client(t))).UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "bob", Password: "short"}))(t)
	if rec := d.log.wait(t, "a short password is easily guessed", 0); field(rec, "user") != "bob" {
		t.Errorf("logged: %v", rec)
	}
}

// CVE-2026-59818, GHSA-3wh4-j44w-pg92: when HTTP had separate ports, the gRPC port ignored the
// certificate revocation list.
func TestAdvisoryCRLAppliesWithSeparateHTTPPorts(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("here")
	alice, bob := ca.Issue("alice"), ca.Issue("bob")
	ca.Revoke("revoked.crl", bob)
	d := start(t, append(flags(t.TempDir()),
		"--listen-client-urls=https://127.0.0.1:0", "--listen-client-http-urls=https://127.0.0.1:0",
		"--cert-file="+ca.File("here.crt"), "--key-file="+ca.File("here.key"),
		"--trusted-ca-file="+ca.CertFile, "--client-crl-file="+ca.File("revoked.crl"))...)
	web := field(d.log.wait(t, "serving client traffic securely", 1), "address")
	for name, c := range map[string]struct {
		show testkit.Cert
		in   bool
	}{"alice": {alice, true}, "bob": {bob, false}} {
		config := ca.ClientConfig(c.show)
		conn, err := grpc.NewClient(d.client(t), grpc.WithTransportCredentials(credentials.NewTLS(config)))
		testkit.Must(t, err)
		t.Cleanup(func() { conn.Close() })
		// This fails without waiting for a connection.
		_, err = pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		if (err == nil) != c.in {
			t.Errorf("%s, by gRPC: %v", name, err)
		}
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+web+"/version", nil)
		testkit.Must(t, err)
		answer, err := webClient(ca, c.show).Do(r)
		if err == nil {
			answer.Body.Close()
		}
		if (err == nil) != c.in {
			t.Errorf("%s, by HTTP: %v", name, err)
		}
	}
}

// GHSA-vjg6-93fv-qv64: denied requests were logged without the user's name if the user
// authenticated with a certificate.
func TestAdvisoryDeniedCertificateUsersAreLogged(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("here")
	d := start(t, append(flags(t.TempDir()), "--bcrypt-cost=4", "--audit-log=writes",
		"--listen-client-urls=https://127.0.0.1:0", "--cert-file="+ca.File("here.crt"), "--key-file="+ca.File("here.key"),
		"--client-cert-auth", "--trusted-ca-file="+ca.CertFile)...)
	usersOf(t, dialAs(t, ca, "root", d.client(t)))
	for _, name := range []string{"ann", "ghost"} {
		_, err := pb.NewKVClient(dialAs(t, ca, name, d.client(t))).Range(t.Context(), &pb.RangeRequest{Key: []byte("secret")})
		wantStatus(t, name, err, codes.PermissionDenied, denied)
	}
	_, err := pb.NewKVClient(dialAs(t, ca, "ann", d.client(t))).Compact(t.Context(), &pb.CompactionRequest{Revision: 1})
	wantStatus(t, "ann compacts", err, codes.PermissionDenied, denied)
	said := map[string]string{}
	for n := 0; len(said) < 3; n++ {
		if rec := d.log.wait(t, "audit", n); field(rec, "code") == codes.PermissionDenied.String() {
			said[field(rec, "user")+" "+field(rec, "method")] = field(rec, "span")
		}
	}
	for who, span := range map[string]string{
		"ann /etcdserverpb.KV/Range": `"secret"`, "ghost /etcdserverpb.KV/Range": `"secret"`, "ann /etcdserverpb.KV/Compact": "revision 1",
	} {
		if got, ok := said[who]; !ok || got != span {
			t.Errorf("%s: denied %q, %v", who, got, ok)
		}
	}
}
