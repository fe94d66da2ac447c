package daemon

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/credential"
	"kvd/internal/testkit"
)

// dialAs connects with a new certificate for the given name. The client also offers the given ALPN
// protocols.
func dialAs(t *testing.T, ca *testkit.CA, name, address string, offers ...string) *grpc.ClientConn {
	t.Helper()
	config := ca.ClientConfig(ca.Issue(name))
	config.NextProtos = offers
	conn := testkit.Value(grpc.NewClient(address, grpc.WithTransportCredentials(credentials.NewTLS(config))))(t)
	t.Cleanup(func() { conn.Close() })
	return conn
}

// usersOf creates the users root and ann, and enables authentication. ann may access keys that
// begin with "a".
func usersOf(t *testing.T, conn *grpc.ClientConn) {
	t.Helper()
	ctx, as := t.Context(), pb.NewAuthClient(conn)
	_, err := as.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "rootpw"})
	testkit.Must(t, err)
	_, err = as.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	testkit.Must(t, err)
	_, err = as.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "ann", Password: "annpw"})
	testkit.Must(t, err)
	_, err = as.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "r"})
	testkit.Must(t, err)
	_, err = as.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{
		Name: "r", Perm: &authpb.Permission{PermType: authpb.READWRITE, Key: []byte("a"), RangeEnd: []byte("b")},
	})
	testkit.Must(t, err)
	_, err = as.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "ann", Role: "r"})
	testkit.Must(t, err)
	_, err = as.AuthEnable(ctx, &pb.AuthEnableRequest{})
	testkit.Must(t, err)
}

func wantStatus(t *testing.T, what string, err error, code codes.Code, text string) {
	t.Helper()
	if s := status.Convert(err); s.Code() != code || s.Message() != text {
		t.Errorf("%s: %v %q, want %v %q", what, s.Code(), s.Message(), code, text)
	}
}

const (
	userEmpty = "etcdserver: user name is empty"
	denied    = "etcdserver: permission denied"
	badToken  = "etcdserver: invalid auth token"
)

func TestClientCertificateIdentifiesTheCaller(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("here")
	d := start(t, append(flags(t.TempDir()), "--bcrypt-cost=4",
		"--listen-client-urls=https://127.0.0.1:0", "--cert-file="+ca.File("here.crt"), "--key-file="+ca.File("here.key"),
		"--client-cert-auth", "--trusted-ca-file="+ca.CertFile,
	)...)
	root := dialAs(t, ca, "root", d.client(t))
	usersOf(t, root)
	put := func(ctx context.Context, conn *grpc.ClientConn, key string) error {
		_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(key)})
		return err
	}
	compact := func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := pb.NewKVClient(conn).Compact(ctx, &pb.CompactionRequest{Revision: 1})
		return err
	}
	ctx := t.Context()
	testkit.Must(t, put(ctx, root, "z"))
	testkit.Must(t, compact(ctx, root))
	ann, ghost, nameless := dialAs(t, ca, "ann", d.client(t)), dialAs(t, ca, "ghost", d.client(t)), dialAs(t, ca, "", d.client(t))
	testkit.Must(t, put(ctx, ann, "a"))
	wantStatus(t, "ann puts z", put(ctx, ann, "z"), codes.PermissionDenied, denied)
	wantStatus(t, "ann compacts", compact(ctx, ann), codes.PermissionDenied, denied)
	wantStatus(t, "ghost puts a", put(ctx, ghost, "a"), codes.PermissionDenied, denied)
	wantStatus(t, "ghost compacts", compact(ctx, ghost), codes.FailedPrecondition, "etcdserver: user name not found")
	wantStatus(t, "a certificate without a name", put(ctx, nameless, "a"), codes.PermissionDenied, denied)

	offersBoth := dialAs(t, ca, "ann", d.client(t), "http/1.1") // like a proxy for both gRPC and HTTP
	testkit.Must(t, put(ctx, offersBoth, "a"))
	wantStatus(t, "ann puts z as one that offers HTTP/1, too", put(ctx, offersBoth, "z"), codes.PermissionDenied, denied)

	// A request through the JSON gateway carries the gateway's certificate, which must not identify
	// a user.
	gateway := metadata.AppendToOutgoingContext(ctx, "grpcgateway-accept", "application/json")
	wantStatus(t, "the gateway puts a", put(gateway, root, "a"), codes.InvalidArgument, userEmpty)

	token := testkit.Value(pb.NewAuthClient(root).Authenticate(ctx, &pb.AuthenticateRequest{Name: "ann", Password: "annpw"}))(t)
	asAnn := metadata.AppendToOutgoingContext(ctx, "token", token.Token)
	wantStatus(t, "root with the token of ann puts z", put(asAnn, root, "z"), codes.PermissionDenied, denied)
	testkit.Must(t, put(metadata.AppendToOutgoingContext(gateway, "token", token.Token), root, "a"))
	wrong := metadata.AppendToOutgoingContext(ctx, "token", "wrong.1")
	wantStatus(t, "root with a wrong token puts a", put(wrong, root, "a"), codes.Unauthenticated, badToken)
}

func logIn(t *testing.T, conn *grpc.ClientConn, name, password string) context.Context {
	t.Helper()
	got := testkit.Value(pb.NewAuthClient(conn).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: name, Password: password}))(t)
	return metadata.AppendToOutgoingContext(t.Context(), "token", got.Token)
}

func TestATokenOutlivesARestart(t *testing.T) {
	dir := t.TempDir()
	begin := func() (*instance, *grpc.ClientConn) {
		d := start(t, append(flags(dir), "--bcrypt-cost=4")...)
		return d, dialRPC(t, d.client(t))
	}
	put := func(ctx context.Context, conn *grpc.ClientConn, key string) error {
		_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(key)})
		return err
	}
	d, conn := begin()
	usersOf(t, conn)
	root, ann, other := logIn(t, conn, "root", "rootpw"), logIn(t, conn, "ann", "annpw"), logIn(t, conn, "ann", "annpw")
	testkit.Must(t, put(ann, conn, "a"))
	d.stop(t)

	d, conn = begin()
	testkit.Must(t, put(ann, conn, "a"))
	testkit.Must(t, put(root, conn, "z"))
	wantStatus(t, "ann puts z", put(ann, conn, "z"), codes.PermissionDenied, denied)
	testkit.Value(pb.NewAuthClient(conn).UserChangePassword(root, &pb.AuthUserChangePasswordRequest{Name: "ann", Password: "annpw"}))(t)
	wantStatus(t, "a token of the old password", put(ann, conn, "a"), codes.Unauthenticated, badToken)
	d.stop(t)

	d, conn = begin()
	wantStatus(t, "a token of the old password", put(other, conn, "a"), codes.Unauthenticated, badToken)
	testkit.Value(pb.NewAuthClient(conn).AuthDisable(root, &pb.AuthDisableRequest{}))(t)
	testkit.Value(pb.NewAuthClient(conn).AuthEnable(t.Context(), &pb.AuthEnableRequest{}))(t)
	wantStatus(t, "a token from before authentication was off", put(root, conn, "z"), codes.Unauthenticated, badToken)
	testkit.Must(t, put(logIn(t, conn, "root", "rootpw"), conn, "z"))
	d.stop(t)
}

func TestTheTokensInUseAreSavedAtShutdownAndLoadedAtStartup(t *testing.T) {
	dir, key := t.TempDir(), []byte("key")
	old, _ := credential.ReadClaim(credential.SignedPrefix(key, nil, "ann", time.Now().Add(-time.Hour)))
	for _, restarted := range []bool{false, true} {
		log := slog.New(slog.DiscardHandler)
		a := testkit.Value(newAuthentication(configured(t, "--data-dir="+dir).Auth, log))(t)
		var s services
		a.keepTokensInUse(&s, dir, log)
		if got := a.tokens.Simple.InUse(old, key, nil); got != restarted {
			t.Errorf("restarted %v: in use %v", restarted, got)
		}
		a.tokens.Simple.RecordUse(old, key, nil)
		s.stop(func(string) {})
	}
}

func TestATokenInUseIsValidOnTheOtherMembers(t *testing.T) {
	t.Parallel()
	const ttl = 10 * time.Second
	all := clusterOf(t, 2, "http", "--bcrypt-cost=4", "--auth-token-ttl=10", "--election-timeout=5000")
	serving, other := dialRPC(t, all[0].client(t)), dialRPC(t, all[1].client(t))
	read := func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("a"), Serializable: true})
		return err
	}
	usersOf(t, serving)
	idle, used := logIn(t, serving, "ann", "annpw"), logIn(t, serving, "ann", "annpw")
	testkit.Must(t, read(used, other)) // The other member has applied both logins.
	for end := time.Now().Add(ttl + time.Second); time.Now().Before(end); time.Sleep(ttl / 50) {
		testkit.Must(t, read(used, serving))
	}
	testkit.Must(t, all[0].stop(t))
	testkit.Must(t, read(used, other))
	wantStatus(t, "an idle token", read(idle, other), codes.Unauthenticated, badToken)
}
