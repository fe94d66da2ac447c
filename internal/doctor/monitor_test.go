package doctor

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/base/clock"
	"kvd/internal/health"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

func TestMonitorExplainsTheWaitAndCancelsOnlyAtASilentMember(t *testing.T) {
	hung := &pb.StatusResponse{Errors: []string{statusError(health.DatabaseHung, "a write hangs")}}
	for name, c := range map[string]struct {
		status                                  *pb.StatusResponse
		silent, downloads, deadline, onlyFaults bool
		want                                    string
	}{
		"it works":                  {want: "30s the request is in progress; 55s <nil>"},
		"it works, only faults":     {onlyFaults: true, want: "55s <nil>"},
		"its disk hangs":            {status: hung, onlyFaults: true, want: "2s the member reports that a write hangs; 32s the member reports that a write hangs; 55s <nil>"},
		"it is silent":              {silent: true, want: "12s the member does not respond; 22s the member has not responded for 22s"},
		"it is silent, deadline":    {silent: true, deadline: true, want: "12s the member does not respond; 42s the member does not respond; 55s <nil>"},
		"a download starves probes": {silent: true, downloads: true, want: "32s 3 B received; 55s <nil>"},
	} {
		synctest.Test(t, func(t *testing.T) {
			var events []string
			m := &Monitor{OnlyProblems: c.onlyFaults, Notify: func(elapsed time.Duration, why string) { events = append(events, fmt.Sprint(elapsed, " ", why)) }}
			ctx, began := t.Context(), time.Now()
			if c.deadline {
				limited, cancel := context.WithTimeout(ctx, time.Hour)
				defer cancel()
				ctx = limited
			}
			err := m.run(ctx, func(ctx context.Context) (*pb.StatusResponse, bool) {
				if c.silent {
					clock.Sleep(ctx, 2*monitorTimeout)
				}
				if c.downloads {
					m.Write([]byte{0})
				}
				return c.status, !c.silent
			}, func(ctx context.Context) error { return clock.Sleep(ctx, 55*time.Second) })
			if got := strings.Join(append(events, fmt.Sprint(time.Since(began), " ", err)), "; "); got != c.want {
				t.Errorf("%s: got %q, want %q", name, got, c.want)
			}
		})
	}
}

// statusTimesOut is a member whose Status requests time out.
type statusTimesOut struct{ fakeetcd.Unimplemented }

func (*statusTimesOut) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return nil, rpctypes.ErrGRPCDeadlineExceeded
}

func TestAMemberRespondsIfOnlyItsStatusTimesOut(t *testing.T) {
	client := testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{fakeetcd.Start(t, &statusTimesOut{}).Addr}, Logger: zap.NewNop()}))(t)
	defer client.Close()
	testkit.Eventually(t, "the probe succeeds", func() bool {
		_, responds := probeMember(t.Context(), client)
		return responds
	})
}
