package main

import (
	"context"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/mirror"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// loginRecorder records the user and password of each login. It rejects all users but "there", to
// whom it reports that authentication is disabled.
type loginRecorder struct {
	fakeetcd.Unimplemented
	logins chan string
}

func (d *loginRecorder) Authenticate(_ context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	d.logins <- r.Name + ":" + r.Password
	if r.Name == "there" {
		return nil, rpctypes.ErrGRPCAuthNotEnabled
	}
	return nil, rpctypes.ErrGRPCAuthFailed
}

// A script supplies both passwords on standard input, in the order in which etcdctl asks for them.
func TestMirrorReadsTheDestinationPasswordFirst(t *testing.T) {
	recorder := &loginRecorder{logins: make(chan string, 9)}
	at := fakeetcd.Start(t, recorder).Addr
	r := runWith(nil, "one\ntwo\n", []string{"make-mirror", "--endpoints", at, "--user=here", "--dest-user=there", at})
	if r.out != "Destination Password: \nPassword: \n" || len(recorder.logins) != 2 {
		t.Fatalf("%d logins: %+v", len(recorder.logins), r)
	}
	if first, second := <-recorder.logins, <-recorder.logins; first != "there:one" || second != "here:two" {
		t.Errorf("the destination was told %q, the source %q", first, second)
	}
}

// A newer --rev would skip the compacted changes without any error.
func TestMirrorAdvisesAFullCopyAfterACompaction(t *testing.T) {
	source, destination := newFakes(t)
	r := runWith(nil, "", []string{"make-mirror", "--endpoints", source.addr, "--rev=3", destination.addr})
	if r.code != 1 || !strings.Contains(r.errs, "without --rev") || strings.Contains(r.errs, "To resume") {
		t.Errorf("%+v", r)
	}
}

func TestMirrorReportErasesTheProgressBar(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var screen strings.Builder
		p := &program{out: &screen, errs: &screen, terminal: true}
		ctx, cancel := context.WithTimeout(t.Context(), mirrorReportInterval+time.Second)
		defer cancel()
		reportMirrorProgress(ctx, p, &mirror.Mirror{})
		if got := screen.String(); got != progress.EraseLine+"0\n" {
			t.Errorf("behind a bar comes %q", got)
		}
	})
}

// When systemd stops a service, it treats termination by SIGTERM as success, and a nonzero exit
// code as failure.
func TestMirrorTerminatesBySIGTERM(t *testing.T) {
	a, _ := newFakes(t)
	to, asked := silent(t)
	cmd, _, _ := startKvctl(t, "make-mirror", "--endpoints", a.addr, to)
	testkit.Receive(t, "a write at the destination", asked)
	testkit.Must(t, cmd.Process.Signal(syscall.SIGTERM))
	_ = cmd.Wait() // The process state is checked below.
	if state := cmd.ProcessState; state.Sys().(syscall.WaitStatus).Signal() != syscall.SIGTERM {
		t.Errorf("it ends with %v", state)
	}
}
