package main

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/cmd/internal/cli"
	"kvd/internal/health"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// hungDisk is a member that reports a hung database.
type hungDisk struct{ fake }

func (*hungDisk) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	hung := health.Problem{Code: health.DatabaseHung, Text: "a write hangs"}
	return &pb.StatusResponse{Leader: 1, Errors: health.Report{Problems: health.Problems{hung}}.StatusErrors(false, false)}, nil
}

func TestLongRequestsReportAHungDiskAndSucceedWhenItRecovers(t *testing.T) {
	t.Parallel()
	for _, args := range [][]string{{"defrag"}, {"snapshot", "save", filepath.Join(t.TempDir(), "s.db")}} {
		member := &hungDisk{fake{name: "A", pause: make(chan struct{})}}
		address := fakeetcd.Start(t, member).Addr
		cmd, out, errs := startKvctl(t, append(args, "--endpoints", address, "--command-timeout=5m")...)
		testkit.Receive(t, "the request", member.pause)
		errs.Wait(t, "Waiting for "+address, "the member reports that a write hangs")
		member.pause <- struct{}{}
		if err := cmd.Wait(); err != nil || strings.Contains(out.String(), "Waiting") {
			t.Errorf("%s: %v: %s%s", args, err, out, errs)
		}
	}
}

func TestLongRequestsFailAtAMemberThatDoesNotRespond(t *testing.T) {
	t.Parallel()
	address, _ := silent(t)
	next, _ := newFakes(t)
	dir := t.TempDir()
	// A stall of this machine can also make the connection time out.
	timedOut := func(errs *testkit.Log) bool {
		return errs.Count("has not responded for")+errs.Count("deadline exceeded")+errs.Count("i/o timeout") > 0
	}
	defrag, _, defragErrs := startKvctl(t, "defrag", "--endpoints", address+","+next.addr)
	save, _, saveErrs := startKvctl(t, "snapshot", "save", filepath.Join(dir, "s.db"), "--endpoints", address)
	testkit.Must(t, testkit.RetryFor(3*time.Minute, func(context.Context) error {
		if timedOut(defragErrs) && timedOut(saveErrs) {
			return nil
		}
		return fmt.Errorf("both commands must give up:\ndefrag: %s\nsnapshot save: %s", defragErrs, saveErrs)
	}))
	if _ = defrag.Wait(); defrag.ProcessState.ExitCode() != cli.ExitError || len(next.takeCalls())+defragErrs.Count(next.addr) == 0 {
		t.Errorf("defrag must fail and continue with the next endpoint: %v: %s", defrag.ProcessState, defragErrs)
	}
	if _ = save.Wait(); save.ProcessState.ExitCode() != cli.ExitInterrupted || len(testkit.Value(os.ReadDir(dir))(t)) > 0 {
		t.Errorf("snapshot save must fail and leave no file: %v: %s", save.ProcessState, saveErrs)
	}
}

// hungFollower is a leader whose follower n2 cannot write. Like that follower, it cannot serve a
// linearizable member list.
type hungFollower struct {
	fake
	url string
}

func (f *hungFollower) MemberList(_ context.Context, r *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	if r.Linearizable {
		return nil, rpctypes.ErrGRPCDeadlineExceeded
	}
	return &pb.MemberListResponse{Header: f.header(0), Members: []*pb.Member{{ID: 2, Name: "n2", ClientURLs: []string{f.url}}}}, nil
}

func TestMoveLeaderRejectsATargetThatCannotWrite(t *testing.T) {
	t.Parallel()
	target := fakeetcd.StartWithPages(t, &fakeetcd.Unimplemented{}, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "etcd_server_id{server_id=\"2\"} 1\nkvd_symptom{kind=\"wal-hung\"} 1\n")
	}))
	leader := &hungFollower{fake{name: "A"}, "http://" + target.Addr}
	address := fakeetcd.Start(t, leader).Addr
	// The check of the target has a short timeout, so a busy machine may need several attempts.
	testkit.Eventually(t, "move-leader fails without requesting the transfer", func() bool {
		r := runInProcess(t, exchange{}, []string{"move-leader", "n2", "--endpoints", address})
		requested := strings.Contains(fmt.Sprint(leader.takeCalls()), "MoveLeader")
		return r.code == cli.ExitError && strings.Contains(r.errs, "n2 cannot write (wal-hung)") && !requested
	})
}
