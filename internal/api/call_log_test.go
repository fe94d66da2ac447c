package api

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"kvd/internal/logging"
	"kvd/internal/testkit"
)

func TestAuditNamesTheBranchAndItsWrites(t *testing.T) {
	s, log := newFakeMember(t), &testkit.Log{}
	conn, a := servingMember(t, s, s, Options{Audit: AuditAll, SlowRequest: time.Hour}, log.Logger())
	exists := []*pb.Compare{{Key: []byte("missing"), Target: pb.Compare_VERSION, Result: pb.Compare_GREATER}}
	var absent []*pb.Compare
	var puts ops
	for i := range 20 {
		absent = append(absent, &pb.Compare{Key: fmt.Append(nil, "missing", i), Target: pb.Compare_VERSION})
		puts = append(puts, opPut(fmt.Sprint("k", i)))
	}
	for _, kv := range []pb.KVClient{pb.NewKVClient(conn), pb.NewKVClient(a.Local())} {
		for want, txn := range map[string]*pb.TxnRequest{
			`span="if \"missing\", then delete [\"a\", \"b\")" code=OK branch=else`: {Compare: exists, Success: ops{opDelete("a", "b")}},
			`then range \"a\"" code=OK branch=else`:                                 {Compare: exists, Success: ops{opGet("a")}},
			`then put \"k7\", and 32 more" code=OK branch=then`:                     {Compare: absent, Success: puts},
			`then put \"k6\", else put \"z\", and 14 more" code=OK branch=else`:     {Compare: exists, Success: puts, Failure: ops{opPut("z")}},
		} {
			before := len(log.String())
			testkit.Value(kv.Txn(t.Context(), txn))(t)
			testkit.Contains(t, log.String()[before:], want)
		}
	}
}

func TestLogLevelDoesNotHideAuditRecords(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log")
	log := testkit.Value(logging.New(logging.Options{Level: slog.LevelError, Format: "json", Outputs: []string{path}}))(t)
	s := newFakeMember(t)
	conn, _ := servingMember(t, s, s, Options{Audit: AuditWrites}, log.Logger)
	testkit.Value(pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")}))(t)
	testkit.Must(t, log.Close())
	testkit.Contains(t, testkit.Read(t, path), "KV/Put")
}

func TestRequestsWaitForACongestedAuditLog(t *testing.T) {
	testkit.Slow(t)
	unread, output, err := os.Pipe()
	testkit.Must(t, err)
	defer output.Close()
	log := testkit.Value(logging.New(logging.Options{
		Format: "json", Audit: true, Outputs: []string{fmt.Sprint("/proc/self/fd/", output.Fd())},
	}))(t)
	defer log.Close()
	defer unread.Close()
	s := newFakeMember(t)
	conn, server := servingMember(t, s, s, Options{Audit: AuditWrites}, log.Logger)
	server.dispatcher.auditLog = log
	for range 2048 {
		log.Info(strings.Repeat("x", 1024))
	}
	if !log.Congested() {
		t.Fatal("the log is not congested")
	}
	testkit.Value(pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")}))(t)
	if log.Congested() {
		t.Error("the request did not wait until the output counted as stalled")
	}
}

func TestOnlyStatusRequestsCanBeMarkedAsPolls(t *testing.T) {
	s, log := newFakeMember(t), &testkit.Log{}
	conn, _ := servingMember(t, s, s, Options{Audit: AuditAll, SlowRequest: time.Hour}, log.Logger())
	marked := metadata.AppendToOutgoingContext(t.Context(), PollKey, "true")
	for range 2 {
		testkit.Value(pb.NewKVClient(conn).Range(marked, &pb.RangeRequest{Key: []byte("k")}))(t)
		testkit.Value(pb.NewMaintenanceClient(conn).Status(marked, &pb.StatusRequest{}))(t)
		testkit.Value(pb.NewClusterClient(conn).MemberList(t.Context(), &pb.MemberListRequest{}))(t)
	}
	for method, want := range map[string]int{"/Range": 2, "/Status": 1, "/MemberList": 2} {
		if got := strings.Count(log.String(), method); got != want {
			t.Errorf("%s has %d records, want %d:\n%s", method, got, want, log.String())
		}
	}
}

func TestPollIsAuditedAgainAfterAPause(t *testing.T) {
	var polls recentPolls
	now := time.Now()
	for i, step := range []struct {
		pause   time.Duration
		repeats bool
	}{{0, false}, {pollGap - 1, true}, {pollGap - 1, true}, {pollGap, false}} {
		now = now.Add(step.pause)
		if got := polls.repeats(poll{user: "alice"}, now); got != step.repeats {
			t.Errorf("step %d: repeats = %v", i, got)
		}
	}
}

func TestTheLogNamesTheCodeOfAnAbandonedCall(t *testing.T) {
	for err, want := range map[error]string{nil: "OK", context.Canceled: "Canceled", context.DeadlineExceeded: "DeadlineExceeded"} {
		attrs := (&method{}).logAttrs(t.Context(), &pb.DefragmentRequest{}, err)
		testkit.Contains(t, fmt.Sprint(attrs), "code="+want)
	}
}
