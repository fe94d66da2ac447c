package api

import (
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	grpchealth "google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"kvd/internal/health"
	"kvd/internal/replica"
	"kvd/internal/testkit"
)

// impairedMember is a member whose condition the test sets.
type impairedMember struct {
	*fakeMember
	condition atomic.Value
}

func (m *impairedMember) Status() replica.Status {
	s := m.fakeMember.Status()
	s.Condition, _ = m.condition.Load().(replica.Condition)
	return s
}

func TestStatusAndTheHealthServiceFollowTheCondition(t *testing.T) {
	m := &impairedMember{fakeMember: newFakeMember(t)}
	conn, _ := servingMember(t, m.fakeMember, m, Options{Election: 10 * time.Millisecond}, slog.New(slog.DiscardHandler))
	const slow, hung = "kvd: wal-slow: slow disk: WAL writes take 1s", "kvd: wal-hung: a write to the WAL has been hanging for 3s"
	for _, c := range []struct {
		wal                 replica.DiskCondition
		serving             healthpb.HealthCheckResponse_ServingStatus
		plain, withWarnings string
	}{
		{replica.DiskCondition{Hung: 3 * time.Second}, healthpb.HealthCheckResponse_NOT_SERVING, hung, hung},
		{replica.DiskCondition{Slow: true, Latency: time.Second}, healthpb.HealthCheckResponse_SERVING, "", slow},
	} {
		m.condition.Store(replica.Condition{WAL: c.wal})
		testkit.Eventually(t, c.serving.String(), func() bool {
			return testkit.Value(healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{}))(t).Status == c.serving
		})
		for key, want := range map[string]string{"other": c.plain, health.WarningsKey: c.withWarnings} {
			ctx := metadata.AppendToOutgoingContext(t.Context(), key, "true")
			s := testkit.Value(pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{}))(t)
			if got := strings.Join(s.Errors, "|"); got != want {
				t.Errorf("with the key %s the errors are %q, want %q", key, got, want)
			}
		}
		request := &pb.StatusRequest{}
		request.ProtoReflect().SetUnknown(health.Request())
		s := testkit.Value(pb.NewMaintenanceClient(conn).Status(t.Context(), request))(t)
		if got := health.Decode(s.ProtoReflect().GetUnknown(), nil).Problems; len(got) != 1 || len(got[0].Args) != 1 {
			t.Errorf("the report has the problems %+v", got)
		}
	}
}

func TestSymptomsAndDefragmentationDoNotClearEachOther(t *testing.T) {
	h := &healthService{Server: grpchealth.NewServer()}
	expectNotServing := func() {
		t.Helper()
		if r := testkit.Value(h.Check(t.Context(), &healthpb.HealthCheckRequest{}))(t); r.Status != healthpb.HealthCheckResponse_NOT_SERVING {
			t.Error(r)
		}
	}
	h.addDefragmentations(1)
	h.observe(nil)
	expectNotServing()
	h.observe(health.Problems{{Code: health.WALHung}})
	h.addDefragmentations(-1)
	expectNotServing()
}
