package daemon

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/credential"
	"kvd/internal/pki/admin"
	"kvd/internal/state/auth"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

func dialRPC(t *testing.T, target string) *grpc.ClientConn {
	t.Helper()
	conn := testkit.Value(grpc.NewClient(target, grpc.WithTransportCredentials(insecure.NewCredentials())))(t)
	t.Cleanup(func() { conn.Close() })
	return conn
}

func TestLocalSocketAuthenticatesUnixUsers(t *testing.T) {
	t.Parallel()
	for user, want := range map[string]map[string]string{ // the expected errors for the keys a and b
		fmt.Sprintf("%d=ann", os.Getuid()):       {"a": "", "b": denied},
		fmt.Sprintf("%d=root", os.Getuid()):      {"a": "", "b": ""},
		fmt.Sprintf("%d=gone", os.Getuid()):      {"a": denied, "b": denied},
		fmt.Sprintf("%d=root", os.Getuid()+1):    {"a": userEmpty, "b": userEmpty},
		fmt.Sprintf("%d=x,*=ann", os.Getuid()+1): {"a": "", "b": denied},
	} {
		t.Run(user, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "s")
			d := start(t, append(flags(t.TempDir()), "--bcrypt-cost=4", "--local-socket="+path, "--system-users="+user)...)
			usersOf(t, dialRPC(t, d.client(t)))
			here, there := dialRPC(t, "unix:"+path), dialRPC(t, d.client(t))
			for key, text := range want {
				_, err := pb.NewKVClient(here).Put(t.Context(), &pb.PutRequest{Key: []byte(key)})
				if got := status.Convert(err).Message(); got != text {
					t.Errorf("%s by the socket: %q, want %q", key, got, text)
				}
				_, err = pb.NewKVClient(there).Put(t.Context(), &pb.PutRequest{Key: []byte(key)})
				if got := status.Convert(err).Message(); got != userEmpty {
					t.Errorf("%s by the port: %q", key, got)
				}
				invalid := metadata.AppendToOutgoingContext(t.Context(), "token", "x")
				_, err = pb.NewKVClient(here).Put(invalid, &pb.PutRequest{Key: []byte(key)})
				if got := status.Convert(err).Message(); got != badToken {
					t.Errorf("%s with a bad token: %q", key, got)
				}
			}
			web := &http.Client{Transport: &http.Transport{DialContext: dialSocket(path), DisableKeepAlives: true}}
			r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://localhost/health", nil)
			testkit.Must(t, err)
			if code, _, body := roundTrip(t, web, r); code != http.StatusOK {
				t.Errorf("its health is %d %s", code, body)
			}
			testkit.Must(t, d.stop(t))
			if _, err := os.Stat(path); !os.IsNotExist(err) {
				t.Errorf("the socket stays: %v", err)
			}
		})
	}
}

func TestOpenConnectionsFollowAReloadOfSystemUsers(t *testing.T) {
	dir, path := t.TempDir(), filepath.Join(socketDir(t), "s")
	as := func(user string) []string {
		return flags(dir, "--bcrypt-cost=4", "--local-socket="+path, fmt.Sprintf("--system-users=%d=%s", os.Getuid(), user))
	}
	d := start(t, as("root")...)
	conn := dialRPC(t, "unix:"+path)
	usersOf(t, conn)
	watch, err := pb.NewWatchClient(conn).Watch(t.Context())
	testkit.Must(t, err)
	watchZ := func() error {
		watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("z")}}})
		_, err := watch.Recv()
		return err
	}
	testkit.Must(t, watchZ())
	for i, c := range []struct {
		user, changed string
		code          codes.Code
	}{{"root", "[]", codes.OK}, {"ann", "[system-users]", codes.Unavailable}} {
		d.reload <- Reload{Config: configured(t, as(c.user)...)}
		if got := field(d.log.wait(t, "reloaded the configuration", i), "changed"); got != c.changed {
			t.Errorf("as %s: changed are %s", c.user, got)
		}
		if err := watchZ(); status.Code(err) != c.code {
			t.Errorf("as %s the stream that root has opened says %v", c.user, err)
		}
	}
	_, err = pb.NewKVClient(dialRPC(t, "unix:"+path)).Put(t.Context(), &pb.PutRequest{Key: []byte("z")})
	wantStatus(t, "a new connection", err, codes.PermissionDenied, denied)
}

func TestFailureOfTheDefaultSocketDoesNotPreventStartup(t *testing.T) {
	t.Setenv("RUNTIME_DIRECTORY", filepath.Join(t.TempDir(), "gone"))
	in := configured(t, flags(t.TempDir())...)
	// as derived from a systemd unit's environment
	in.Listen.Local = filepath.Join(os.Getenv("RUNTIME_DIRECTORY"), "kvd.sock")
	d := run(t, Inputs{Config: in})
	d.log.wait(t, "failed to open the local socket; continuing without it", 0)
	d.ready(t)
	asked := run(t, Inputs{Config: configured(t, append(flags(t.TempDir()), "--local-socket="+in.Listen.Local)...)})
	if err := asked.wait(t); err == nil {
		t.Error("one that was asked for may fail")
	}
}

// The daily snapshot runs as the service's user.
func TestServiceUserIsRootWithTheBuiltinCA(t *testing.T) {
	const self = 990
	dir := t.TempDir()
	signed := filepath.Join(dir, "tls", "peer.crt")
	for _, c := range []struct{ certificate, flag, want string }{
		{signed, "--name=n1", "root"},
		{signed, "--system-users=root=root", ""},
		{"/etc/kvd/peer.crt", "--name=n1", ""},
	} {
		in := configured(t, append(flags(dir), c.flag)...)
		in.PeerTLS.CertFile = c.certificate
		users := testkit.Value(credential.ParseSystemUsers(systemUsers(in, self)))(t)
		if got := users.Find(self); got != c.want || users.Find(0) != "root" || users.Find(self+1) != "" {
			t.Errorf("with %s and %s it is %q, want %q", c.certificate, c.flag, got, c.want)
		}
	}
}

// walkLocalEndpoints calls visit for each endpoint that a member's local socket can serve.
func walkLocalEndpoints(visit func(method, path string)) {
	for _, row := range localEndpoints(&builtinCA{admin: &admin.Server{TLSDir: "tls"}}, nil, nil) {
		method, path, _ := strings.Cut(row.pattern, " ")
		visit(method, strings.NewReplacer("{", "", "}", "").Replace(path))
	}
}

func TestLocalEndpointsRequireAnAdministrator(t *testing.T) {
	t.Parallel()
	c := startSecured(t, 1)
	m := c[0]
	web := &http.Client{Transport: &http.Transport{TLSClientConfig: c.clientConfig(t, "root"), DisableKeepAlives: true}}
	walkLocalEndpoints(func(method, path string) {
		r := testkit.Value(http.NewRequestWithContext(t.Context(), method, "https://"+m.client+path, nil))(t)
		if status, _, _ := roundTrip(t, web, r); status != http.StatusNotFound {
			t.Errorf("%s %s on the port for clients: %d", method, path, status)
		}
		_, said := m.administer(t, method, path, "{}")
		// A sign-in link expires when authentication is enabled.
		lasts := method != http.MethodGet && path != "/kvd/cluster/ui"
		if refused := strings.Contains(said, "stays valid after authentication is enabled"); refused != lasts {
			t.Errorf("%s %s while authentication is off: %s", method, path, said)
		}
	})

	client := testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{"unix://" + filepath.Join(m.dir, "s")}, Logger: zap.NewNop()}))(t)
	defer client.Close()
	testkit.Value(client.UserAddWithOptions(t.Context(), "root", "", &clientv3.UserAddOptions{NoPassword: true}))(t)
	testkit.Value(client.UserGrantRole(t.Context(), "root", "root"))(t)
	testkit.Value(client.AuthEnable(t.Context()))(t)
	walkLocalEndpoints(func(method, path string) {
		if status, said := m.administer(t, method, path, "{}"); status != http.StatusForbidden {
			t.Errorf("%s %s while authentication is on: %d %s", method, path, status, said)
		}
	})
}

func TestLocalEndpointWithoutAnAccessRuleIsDenied(t *testing.T) {
	if status, _ := (localEndpoint{}).access.deny(nil, true, "root"); status != http.StatusForbidden {
		t.Errorf("it is answered %d", status)
	}
}

func TestBeforeTheFirstJoinOnlyRootMayUseTheCAsAdminAPI(t *testing.T) {
	for name, want := range map[string]int{"root": http.StatusOK, "ann": http.StatusForbidden, "": http.StatusForbidden} {
		users := testkit.Value(auth.Load(testkit.Value(memstore.New().Read())(t)))(t).View()
		if status, why := readAccess.deny(users, false, name); status != want {
			t.Errorf("%q: %d %s", name, status, why)
		}
	}
}
