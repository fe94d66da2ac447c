package main

import (
	"context"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// loginMember is a member that requires a login.
type loginMember struct {
	fake
	rejects error // if not nil, the error of every login
}

func (p *loginMember) Authenticate(context.Context, *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	p.record("Authenticate", nil)
	return &pb.AuthenticateResponse{Token: "t"}, p.rejects
}

// A login fails at a learner and at an unreachable endpoint.
func TestFailedLoginAtOneEndpointDoesNotSkipTheOthers(t *testing.T) {
	learner, well := &loginMember{fake: fake{name: "B"}, rejects: rpctypes.ErrGRPCNotSupportedForLearner}, &loginMember{fake: fake{name: "A"}}
	at, wellAt := fakeetcd.Start(t, learner).Addr, fakeetcd.Start(t, well).Addr
	for command, want := range map[string]string{
		"endpoint status": wellAt + ", a11ce, ", "endpoint hashkv": wellAt + ", 3456789012", "defrag": "Finished defragmenting etcd member[" + wellAt + "]",
	} {
		r := runWith(nil, "", append(strings.Fields(command), "--user=root:pw", "--endpoints="+at+","+wellAt))
		if r.code != 1 || !strings.Contains(r.out, want) || !strings.Contains(r.errs, at) {
			t.Errorf("%s: %+v", command, r)
		}
	}
	well.rejects = rpctypes.ErrGRPCAuthFailed // This error would be the same at every endpoint.
	learner.takeCalls()
	if r := runWith(nil, "", []string{"endpoint", "status", "--user=root:pw", "--endpoints=" + wellAt + "," + at}); r.code != 2 || len(learner.takeCalls()) > 0 {
		t.Errorf("with a wrong password: %+v", r)
	}
}

func TestLearnerIsDefragmentedWithTheTokenOfAVoter(t *testing.T) {
	learner := fakeetcd.Start(t, &loginMember{rejects: rpctypes.ErrGRPCNotSupportedForLearner}).Addr
	voter := fakeetcd.Start(t, &loginMember{}).Addr
	r := runWith(nil, "", []string{"defrag", "--user=root:pw", "--dial-timeout=1m", "--endpoints=" + learner + "," + voter})
	if r.code != 0 || strings.Count(r.out, "Finished") != 2 {
		t.Errorf("%+v", r)
	}
}

func TestDataOnStandardInputIsNeverTakenForAPassword(t *testing.T) {
	member := &loginMember{rejects: rpctypes.ErrGRPCAuthNotEnabled}
	at := fakeetcd.Start(t, member).Addr
	isRequest := func(call string) bool { return !strings.Contains(call, "Authenticate") }
	for _, line := range []string{"import -", "import /dev/stdin", "diff file:- a", "txn", "watch -i"} {
		r := runWith(nil, "a=1\nab=2\n", append(strings.Fields(line), "--user=alice", "--endpoints="+at))
		if r.code == 0 || !strings.Contains(r.errs, "set KVCTL_PASSWORD") || slices.ContainsFunc(member.takeCalls(), isRequest) {
			t.Errorf("%s: %+v", line, r)
		}
	}
}

func TestWithoutATerminalThePasswordMayPrecedeTheData(t *testing.T) {
	member := &loginMember{}
	r := runWith(nil, "secret\n\nput a b\n\n\n", []string{"txn", "--user=alice", "--endpoints=" + fakeetcd.Start(t, member).Addr})
	if calls := strings.Join(member.takeCalls(), "\n"); r.code != 0 || !strings.Contains(calls, "Txn") {
		t.Errorf("%+v, with the calls %s", r, calls)
	}
}

func TestAPasswordThatCannotBeDataNeedsNoAuthentication(t *testing.T) {
	member := &loginMember{rejects: rpctypes.ErrGRPCAuthNotEnabled}
	args := []string{"txn", "--user=alice", "--endpoints=" + fakeetcd.Start(t, member).Addr}
	for line, isSent := range map[string]bool{"s3cret!": true, `mod("a") > "1"`: false, "mod(a)>1": false} {
		r := runWith(nil, line+"\n\nput a b\n\n\n", args)
		if calls := strings.Join(member.takeCalls(), "\n"); (r.code == 0) != isSent || strings.Contains(calls, "Txn") != isSent {
			t.Errorf("%s: %+v, with the calls %s", line, r, calls)
		}
	}
}

// passwordChanges is a member that accepts every password change, and responds to logins with an
// error, or with a token if the error is nil.
type passwordChanges struct {
	fakeetcd.Unimplemented
	login error
}

func (*passwordChanges) UserChangePassword(context.Context, *pb.AuthUserChangePasswordRequest) (*pb.AuthUserChangePasswordResponse, error) {
	return &pb.AuthUserChangePasswordResponse{}, nil
}

func (m *passwordChanges) Authenticate(context.Context, *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	return &pb.AuthenticateResponse{Token: "token"}, m.login
}

func TestPasswdWarnsOnlyIfTheUserCannotHaveAPassword(t *testing.T) {
	t.Parallel()
	noPassword := status.Error(codes.Unknown, "auth: authentication failed, password was given for no password user")
	for login, warns := range map[error]bool{noPassword: true, nil: false, rpctypes.ErrGRPCAuthNotEnabled: false} {
		address := fakeetcd.Start(t, &passwordChanges{login: login}).Addr
		r := runWith(nil, "secret\n", []string{"user", "passwd", "ann", "--interactive=false", "--endpoints", address})
		if r.code != 0 || r.out != "Password updated\n" || (r.errs != "") != warns || warns && !strings.Contains(r.errs, "created with --no-password") {
			t.Errorf("login error %v: %+v", login, r)
		}
	}
}

func TestExpiredServerCertificateIsNamedWithoutATerminal(t *testing.T) {
	t.Parallel()
	ca := testkit.NewCA(t)
	expired := ca.Issue("member", testkit.Valid(-time.Hour, -time.Minute))
	address := fakeetcd.Start(t, &loginMember{}, grpc.Creds(credentials.NewServerTLSFromCert(&expired.TLS))).Addr
	for _, command := range []string{"doctor --user=root:pw", "status --user=root:pw", "doctor", "status", "get a", "ls --user=root:pw"} {
		for _, endpoint := range []string{address, "https://" + address} {
			t.Run(command, func(t *testing.T) {
				t.Parallel()
				args := append(strings.Fields(command), "--endpoints="+endpoint, "--cacert="+ca.CertFile,
					"--dial-timeout=300ms", "--command-timeout=300ms")
				testkit.Retry(t, "the handshake fails before the timeout", func(context.Context) error {
					r := runWith(nil, "", args)
					if r.code == 0 || !strings.Contains(r.out+r.errs, "certificate has expired") || strings.Contains(r.errs, "needs a quorum") {
						return fmt.Errorf("%s: %+v", endpoint, r)
					}
					return nil
				})
			})
		}
	}
}

// passwordMember is a member that accepts one password.
type passwordMember struct {
	fake
	password string
	logins   atomic.Int32
}

func (m *passwordMember) Authenticate(_ context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	m.logins.Add(1)
	if r.Password != m.password {
		return nil, rpctypes.ErrGRPCAuthFailed
	}
	return &pb.AuthenticateResponse{Token: "t"}, nil
}

func TestPipedPasswordHasOneReading(t *testing.T) {
	logIn := func(password, input string) (result, int32) {
		m := &passwordMember{password: password}
		r := runWith(nil, input, []string{"put", "a", "b", "--user=root", "--endpoints=" + fakeetcd.Start(t, m).Addr})
		return r, m.logins.Load()
	}
	for _, input := range []string{"pw", "pw\r\n\r\n", " pw \n", "pw\u00a0\n", "\ufeffpw\r\n"} {
		if r, logins := logIn("pw", input); r.code != 0 || r.errs != "" || logins != 1 {
			t.Errorf("%q: %d logins, %+v", input, logins, r)
		}
	}
	if r, logins := logIn("pw ", "pw \n"); r.code != cli.ExitBadConnection || logins != 1 {
		t.Errorf("with a space in the stored password: %d logins, %+v", logins, r)
	}
	for _, input := range []string{"\xff\xfep\x00w\x00\r\x00\n\x00", "\xfe\xff\x00p\x00w\x00\n", "p\x00w\x00"} {
		r, _ := logIn("pw", input)
		testkit.Contains(t, r.errs, "UTF-16")
	}
}

func TestPasswordInAVariableIsSentAsItIs(t *testing.T) {
	logIn := func(stored, given string) result {
		address := fakeetcd.Start(t, &passwordMember{password: stored}).Addr
		return runWith([]string{"KVCTL_PASSWORD=" + given}, "", []string{"put", "a", "b", "--user=root", "--endpoints=" + address})
	}
	for _, password := range []string{" pw ", "\ufeffpw"} {
		if r := logIn(password, password); r.code != 0 {
			t.Errorf("%q: %+v", password, r)
		}
	}
	for given, cause := range map[string]string{"\ufeffpw": "byte order mark", "pw\r": "carriage return", "\xff\xfepw\r": "UTF-16"} {
		testkit.Contains(t, logIn("pw", given).errs, cause)
	}
}

// Otherwise the file that has set a password would not log in.
func TestNewPasswordIsReadLikeThatOfALogin(t *testing.T) {
	for _, interactive := range []bool{false, true} {
		read := func(line string) (string, error) {
			p := &program{in: strings.NewReader(line + line), out: io.Discard}
			return p.readNewPassword("ann", interactive)
		}
		if password, err := read("\ufeffpw\r\n"); password != "pw" {
			t.Errorf("got %q and the error %v", password, err)
		}
		_, err := read("\xff\xfep\x00w\x00\r\x00\n\x00")
		testkit.Contains(t, fmt.Sprint(err), "UTF-16")
	}
}

// The container guide passes the file to "kvd member rejoin" in this way.
func TestPasswordFileLogsInThroughAShellVariable(t *testing.T) {
	address := fakeetcd.Start(t, &passwordMember{password: "pw "}).Addr
	for _, text := range []string{"pw \n", "pw \r\n", "\ufeffpw \r\n\r\n"} {
		cat := exec.CommandContext(t.Context(), "sh", "-c", `printf %s "$(cat)"`)
		cat.Stdin = strings.NewReader(text)
		t.Setenv(apiclient.PasswordVariable, string(testkit.Value(cat.Output())(t)))
		testkit.Value(apiclient.Credentials{User: "root"}.Dial(t.Context(), []string{address}))(t).Close()
	}
	t.Setenv(apiclient.PasswordVariable, "\xff\xfepw \r") // The shell drops the zero bytes of UTF-16.
	_, err := apiclient.Credentials{User: "root"}.Dial(t.Context(), []string{address})
	testkit.Contains(t, fmt.Sprint(err), apiclient.PasswordVariable, "UTF-16")
}
