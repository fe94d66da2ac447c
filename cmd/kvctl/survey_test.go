package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/terminal"
	"kvd/internal/client/apiclient"
	"kvd/internal/doctor"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// A member that accepts connections but never responds must not hide the other members, or block
// later requests to them, such as the request for the leader's backup status.
func TestHungMemberDoesNotHideTheOthers(t *testing.T) {
	t.Parallel()
	a := newFakeWithPages(t)
	mute := listenOnLoopback(t) // accepts connections but never responds
	a.ends = []string{"http://" + a.addr, "http://" + mute.Addr().String()}
	var r result
	// The responsive member may need longer. The silent one always uses the whole limit.
	for _, limit := range retryTimeouts {
		r = runInProcess(t, exchange{}, []string{"status", "--endpoints", a.addr, "--command-timeout", limit})
		if strings.Contains(r.out, "n1 ") && strings.Contains(r.out, "no response") && strings.Contains(r.out, "up to date, file:///b") {
			return
		}
	}
	t.Errorf("exit %d:\n%s%s", r.code, r.out, r.errs)
}

func TestASilentPortIsExplainedAsAPossiblyStartingMember(t *testing.T) {
	t.Parallel()
	a, silent := newFakeWithPages(t), listenOnLoopback(t).Addr().String()
	a.ends = []string{"http://" + a.addr, "http://" + silent}
	for _, args := range [][]string{{"status", silent}, {"doctor", silent}, {"doctor", a.addr}, {"status", "https://" + silent, "--user=root:x", "--dial-timeout=200ms"}} {
		var r result
		for _, limit := range retryTimeouts { // The responsive member may need longer.
			r = runInProcess(t, exchange{}, append([]string{args[0], "--endpoints", args[1], "--command-timeout", limit}, args[2:]...))
			if args[1] != a.addr || r.out != "" {
				break
			}
		}
		testkit.Contains(t, r.out+r.errs, "a starting member")
	}
}

func TestStatusFailsWithoutQuorum(t *testing.T) {
	t.Parallel()
	a, _ := newFakes(t) // One of its two voters has never started.
	a.rejects = rpctypes.ErrGRPCNoLeader
	r := runWith(nil, "", []string{"status", "-w", "json", "--endpoints", a.addr})
	if r.code != cli.ExitError || !json.Valid([]byte(r.out)) || !strings.Contains(r.out, `"quorum":false`) {
		t.Errorf("%+v", r)
	}
}

func TestDoctorSuspectsAStartingMemberOnlyAtASilentClientPort(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	frozen := testkit.Value(net.Listen("unix", filepath.Join(dir, apiclient.SocketName)))(t)
	defer frozen.Close()
	for parent, want := range map[string]string{dir: "may be frozen", t.TempDir(): "cannot connect to that socket"} {
		for _, command := range []string{"status", "doctor"} {
			endpoint := "--endpoints=unix://" + filepath.Join(parent, apiclient.SocketName)
			r := runWith(nil, "", []string{command, "-w", "json", endpoint, "--command-timeout=300ms"})
			if said := r.out + r.errs; r.code != cli.ExitError || !strings.Contains(said, want) || strings.Contains(said, "a starting member") {
				t.Errorf("%s: got %+v, want %q", command, r, want)
			}
		}
	}
}

// Without its endpoints, a command from a saved report would change the cluster on the reader's host.
func TestRemediesNameTheEndpointsWithoutATerminal(t *testing.T) {
	t.Parallel()
	a, _ := newFakes(t)
	r := runWith(nil, "", []string{"doctor", "-w", "json", "--endpoints", a.addr})
	testkit.Contains(t, r.out, "kvctl --endpoints="+a.addr+" ")
}

func TestRemediesOmitThePasswordInAURL(t *testing.T) {
	t.Parallel()
	a, _ := newFakes(t)
	endpoint := "http://ann:secret@" + a.addr
	r := runWith(nil, "", []string{"doctor", "-w", "json", "--endpoints", endpoint})
	testkit.Contains(t, r.out, "kvctl --endpoints=http://"+a.addr+" ")
	r = runWith([]string{"ETCDCTL_ENDPOINTS=" + endpoint}, "", []string{"doctor", "-w", "json"})
	testkit.Contains(t, r.out, "ETCDCTL_ENDPOINTS=http://"+a.addr+" kvctl ")
}

func TestDoctorReportsAMemberThatIsDownAsAFinding(t *testing.T) {
	t.Parallel()
	testkit.Retry(t, "the connection is refused before the timeout", func(context.Context) error {
		r := runWith(nil, "", []string{"doctor", "-w", "json", "--endpoints=127.0.0.1:1", "--command-timeout=300ms"})
		var d diagnosis
		if json.Unmarshal([]byte(r.out), &d) != nil || r.code != cli.ExitError || !strings.Contains(d[0].Remedy, "systemctl status kvd") {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})
}

func TestStatusNamesTheCauseOfATimeoutWithoutATerminal(t *testing.T) {
	t.Parallel()
	testkit.Retry(t, "the connection is refused before the timeout", func(context.Context) error {
		r := runWith(nil, "", []string{"status", "--endpoints=http://ann:secret@127.0.0.1:1", "--command-timeout=300ms"})
		if !strings.Contains(r.errs, "nothing is listening at http://127.0.0.1:1") {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})
}

// Members that had not responded yet would be reported as down.
func TestInterruptedSurveyPrintsNothing(t *testing.T) {
	self := testkit.Value(os.Executable())(t)
	for _, command := range []string{"status", "doctor"} {
		a, _ := newFakes(t)
		mute := listenOnLoopback(t)
		a.mu.Lock() // The race detector sees no ordering between two processes.
		a.ends = []string{"http://" + a.addr, "http://" + mute.Addr().String()}
		a.mu.Unlock()
		cmd := exec.CommandContext(t.Context(), self, command, "--endpoints", a.addr, "--command-timeout", "1m")
		cmd.Env = append(os.Environ(), asKvctl+"=1")
		var out, errs strings.Builder
		cmd.Stdout, cmd.Stderr = &out, &errs
		testkit.Must(t, cmd.Start())
		conn := testkit.Value(mute.Accept())(t) // The command knows the members and is querying them.
		defer conn.Close()
		testkit.Must(t, cmd.Process.Signal(os.Interrupt))
		_ = cmd.Wait() // The exit code is checked below.
		if code := cmd.ProcessState.ExitCode(); code != cli.ExitInterrupted || out.Len() > 0 {
			t.Errorf("%s: exit %d\n%s%s", command, code, &out, &errs)
		}
	}
}

// A user who can name a member must not be able to control other users' terminals.
func TestControlCharactersInMemberNamesAreEscaped(t *testing.T) {
	m := &doctor.Member{Member: &pb.Member{Name: "n\x1b[31m\x9b\u009bred\a\nü\"x\""}, Err: errors.New("down")}
	_, rows := clusterView{&doctor.Cluster{Members: []*doctor.Member{m}}}.table()
	if got, want := rows[0][0], `n\x1b[31m\x9b\u009bred\x07\x0aü"x"`; got != want {
		t.Errorf("a name is shown as %q, want %q", got, want)
	}
	if got, want := terminal.EscapeControls("a\tb\r\n\x1b]0;t\a", allowedControls), "a\tb"+`\x0d`+"\n"+`\x1b]0;t\x07`; got != want {
		t.Errorf("text is shown as %q, want %q", got, want)
	}
	var errs strings.Builder
	p := &program{errs: &errs, terminal: true}
	p.report(errors.New("member \x1b[2J says no"))
	if got, want := errs.String(), "Error: member "+`\x1b`+"[2J says no\n"; got != want {
		t.Errorf("an error is shown as %q, want %q", got, want)
	}
}

// tokenMember is a member whose status needs a token, unless authentication is off.
type tokenMember struct {
	loginMember
	authOff bool
	onLogin func(context.Context) // if set, it runs before the response
}

func (m *tokenMember) Authenticate(ctx context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	if m.onLogin != nil {
		m.onLogin(ctx)
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return m.loginMember.Authenticate(ctx, r)
}

func (m *tokenMember) Status(ctx context.Context, r *pb.StatusRequest) (*pb.StatusResponse, error) {
	if !m.authOff && !slices.Contains(metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC), "t") {
		return nil, rpctypes.ErrGRPCUserEmpty
	}
	return m.fake.Status(ctx, r)
}

func startTokenMembers(t *testing.T, a, b *tokenMember) {
	t.Helper()
	a.name, b.name = "A", "B"
	a.addr, b.addr = fakeetcd.Start(t, a).Addr, fakeetcd.Start(t, b).Addr
	a.ends = []string{"http://" + a.addr, "http://" + b.addr}
	b.ends = a.ends
}

func TestSurveyStartsFromTheEndpointThatAcceptsTheLogin(t *testing.T) {
	t.Parallel()
	// The healthy member responds only while a login is waiting at the other member, so the test
	// cannot pass by a lucky choice.
	waiting := make(chan struct{})
	hung := &tokenMember{onLogin: func(ctx context.Context) {
		for ctx.Err() == nil {
			select {
			case waiting <- struct{}{}:
			case <-ctx.Done():
			}
		}
	}}
	healthy := &tokenMember{onLogin: func(ctx context.Context) {
		select {
		case <-waiting:
		case <-ctx.Done():
		}
	}}
	startTokenMembers(t, healthy, hung)
	endpoints := hung.addr + "," + healthy.addr
	var r result
	for _, limit := range retryTimeouts {
		r = runWith(nil, "", []string{"status", "--user=root:pw", "--dial-timeout", limit, "--endpoints", endpoints})
		if strings.Contains(r.out, "leader") {
			return
		}
	}
	t.Errorf("%+v", r)
}

func TestLoginFailureWithoutQuorumIsExplained(t *testing.T) {
	t.Parallel()
	a, b := &tokenMember{}, &tokenMember{}
	a.rejects, b.rejects = rpctypes.ErrGRPCTimeout, rpctypes.ErrGRPCTimeout
	startTokenMembers(t, a, b)
	for command, endpoints := range map[string]string{"status": a.addr, "doctor": a.addr + "," + b.addr} {
		r := runWith(nil, "", []string{command, "--user=root:pw", "--endpoints", endpoints})
		if r.code != 2 || !strings.Contains(r.errs, "logging in needs a quorum") || !strings.Contains(r.errs, "sudo kvctl status") {
			t.Errorf("%s: %+v", command, r)
		}
	}
}

func TestStatusShowsALearnerThatRejectsTheLogin(t *testing.T) {
	t.Parallel()
	for _, authOff := range []bool{false, true} {
		voter, learner := &tokenMember{authOff: authOff}, &tokenMember{authOff: authOff}
		learner.rejects = rpctypes.ErrGRPCNotSupportedForLearner
		if authOff {
			voter.rejects = rpctypes.ErrGRPCAuthNotEnabled
		}
		startTokenMembers(t, voter, learner)
		r := runWith(nil, "", []string{"status", "--user=root:pw", "--endpoints", voter.addr})
		if !strings.Contains(r.out, " learner ") || strings.Contains(r.out, "not supported") {
			t.Errorf("authentication off: %v: %+v", authOff, r)
		}
	}
}

func TestUnknownMemberNameIsReported(t *testing.T) {
	a, _ := newFakes(t)
	r := runWith(nil, "", []string{"member", "remove", "m2", "--endpoints", a.addr})
	const want = `Error: bad member ID arg (strconv.ParseUint: parsing "m2": invalid syntax), expecting ID in Hex; no member has the name "m2"`
	if r.code != 128 || !strings.HasPrefix(r.errs, want) {
		t.Errorf("%+v", r)
	}
}

// unfinishedCompaction is an etcd member with its own hash and number of keys.
type unfinishedCompaction struct {
	fake
	hash uint32
	keys int64
}

func (m *unfinishedCompaction) HashKV(context.Context, *pb.HashKVRequest) (*pb.HashKVResponse, error) {
	return &pb.HashKVResponse{Header: m.header(9), Hash: m.hash, CompactRevision: 4, HashRevision: 9}, nil
}

// AuthStatus reports authentication as disabled, because the member serves HashKV without a login.
func (m *unfinishedCompaction) AuthStatus(context.Context, *pb.AuthStatusRequest) (*pb.AuthStatusResponse, error) {
	return &pb.AuthStatusResponse{Header: m.header(9)}, nil
}

func (m *unfinishedCompaction) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{Header: m.header(9), Count: m.keys}, nil
}

func TestDoctorComparesEtcdsHashesOnlyIfAKeyExists(t *testing.T) {
	t.Parallel()
	for keys, want := range []string{"the keyspace is empty", "the members' data differs"} {
		a, b := &unfinishedCompaction{fake: fake{name: "A"}, hash: 1}, &unfinishedCompaction{fake: fake{name: "B"}, hash: 2, keys: int64(keys)}
		a.addr, b.addr = fakeetcd.Start(t, a).Addr, fakeetcd.Start(t, b).Addr
		a.ends = []string{"http://" + a.addr, "http://" + b.addr}
		b.ends = a.ends
		if r := runWith(nil, "", []string{"doctor", "-w", "json", "--endpoints", a.addr}); !strings.Contains(r.out, want) {
			t.Errorf("%d keys: %+v", keys, r)
		}
	}
}
