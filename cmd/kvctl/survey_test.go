package main

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/terminal"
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
		if r.code == 0 && strings.Contains(r.out, "n1 ") && strings.Contains(r.out, "no response") && strings.Contains(r.out, "up to date, file:///b") {
			return
		}
	}
	t.Errorf("exit %d:\n%s%s", r.code, r.out, r.errs)
}

// unlisted is a member that never returns its member list.
type unlisted struct{ fake }

func (*unlisted) MemberList(ctx context.Context, _ *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestMemberThatHasNotJoinedIsReportedAsUp(t *testing.T) {
	t.Parallel()
	server := fakeetcd.Start(t, &unlisted{})
	args := []string{"status", "--endpoints", server.Addr, "--command-timeout=200ms"}
	if r := runInProcess(t, exchange{}, args); r.code != cli.ExitError || strings.Contains(r.errs, "joined") {
		t.Errorf("for a member that serves clients: %+v", r)
	}
	server.Health.SetServingStatus("", healthpb.HealthCheckResponse_NOT_SERVING)
	if r := runInProcess(t, exchange{}, args); r.code != cli.ExitError || !strings.Contains(r.errs, "is up, but has not joined its cluster") {
		t.Errorf("%+v", r)
	}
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
