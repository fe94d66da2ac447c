package compat

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// Options whose effect can be seen from outside, on both servers.

// churn writes some MiB and removes them again, so that most of the database
// is free.
func churn(t *testing.T, m *oracle.Member) {
	t.Helper()
	keys := pb.NewKVClient(m.Dial())
	var revision int64
	for i := range 100 {
		resp, err := keys.Put(context.Background(), &pb.PutRequest{Key: fmt.Appendf(nil, "%03d", i), Value: bytes.Repeat([]byte("x"), 64<<10)})
		testkit.Must(t, err)
		revision = resp.Header.Revision
	}
	testkit.Value(keys.DeleteRange(context.Background(), &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))(t)
	testkit.Value(keys.Compact(context.Background(), &pb.CompactionRequest{Revision: revision + 1, Physical: true}))(t)
}

func sizeOf(t *testing.T, m *oracle.Member) int64 {
	t.Helper()
	resp := testkit.Value(pb.NewMaintenanceClient(m.Dial()).Status(context.Background(), &pb.StatusRequest{}))(t)
	return resp.DbSize
}

func TestDatabaseIsDefragmentedAtStart(t *testing.T) {
	t.Parallel()
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		m := oracle.Start(t, bin, oracle.Options{})
		churn(t, m)
		if n := sizeOf(t, m); n < 4<<20 {
			t.Errorf("%s: %d bytes before", bin.Name, n)
		}
		for _, c := range []struct {
			threshold string
			done      bool
		}{{"1000", false}, {"4", true}} {
			m.Stop()
			o := m.Options
			o.Args = []string{"--bootstrap-defrag-threshold-megabytes", c.threshold}
			m = oracle.Start(t, bin, o)
			if n := sizeOf(t, m); (n < 1<<20) != c.done {
				t.Errorf("%s: threshold %s: %d bytes", bin.Name, c.threshold, n)
			}
		}
	}
}

func TestHealthDuringDefragmentationFollowsFeatureGate(t *testing.T) {
	t.Parallel()
	for _, on := range []bool{true, false} {
		reference, underTest := pair(t, fmt.Sprintf("--feature-gates=StopGRPCServiceOnDefrag=%t", on))
		for _, m := range []*oracle.Member{reference, underTest} {
			churn(t, m)
			conn := m.Dial()
			ctx, cancel := context.WithTimeout(context.Background(), 2*oracle.SettleTimeout)
			defer cancel()
			health := testkit.Value(healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{}))(t)
			heard := make(chan healthpb.HealthCheckResponse_ServingStatus, 100)
			go func() {
				defer close(heard)
				for resp, err := health.Recv(); err == nil; resp, err = health.Recv() {
					heard <- resp.Status
				}
			}()
			next := func() healthpb.HealthCheckResponse_ServingStatus {
				s, ok := <-heard
				if !ok {
					t.Fatalf("%s: gate %t: the health stream has ended", m.Binary.Name, on)
				}
				return s
			}
			if s := next(); s != healthpb.HealthCheckResponse_SERVING {
				t.Errorf("%s: %s before", m.Binary.Name, s)
			}
			defragment := func() {
				testkit.Value(pb.NewMaintenanceClient(conn).Defragment(ctx, &pb.DefragmentRequest{}))(t)
			}
			defragment()
			if on {
				for len(heard) == 0 { // a stream that opens late does not get past states
					select {
					case <-ctx.Done():
						t.Fatalf("%s: the defragmentation is not reported", m.Binary.Name)
					case <-time.After(time.Second):
						if len(heard) == 0 {
							churn(t, m)
							defragment()
						}
					}
				}
				if s := next(); s != healthpb.HealthCheckResponse_NOT_SERVING {
					t.Errorf("%s: %s meanwhile", m.Binary.Name, s)
				}
				if s := next(); s != healthpb.HealthCheckResponse_SERVING {
					t.Errorf("%s: %s afterwards", m.Binary.Name, s)
				}
				continue
			}
			select {
			case s := <-heard:
				t.Errorf("%s: %s without the gate", m.Binary.Name, s)
			case <-time.After(200 * time.Millisecond):
			}
		}
	}
}

func TestDatabaseIsLockedInMemory(t *testing.T) {
	testkit.RequireRoot(t) // The database exceeds an ordinary user's limit on locked memory.
	t.Parallel()
	for _, on := range []bool{true, false} {
		reference, underTest := pair(t, fmt.Sprintf("--memory-mlock=%t", on))
		for _, m := range []*oracle.Member{reference, underTest} {
			status := testkit.Value(os.ReadFile(fmt.Sprintf("/proc/%d/status", m.Pid())))(t)
			var locked int
			if _, after, ok := bytes.Cut(status, []byte("VmLck:")); ok {
				fmt.Sscan(string(after), &locked) // then it is none
			}
			if (locked > 0) != on {
				t.Errorf("%s: memory-mlock %t: %d KiB are locked", m.Binary.Name, on, locked)
			}
		}
	}
}

func TestFullLogFileIsRotated(t *testing.T) {
	t.Parallel()
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		dir := t.TempDir()
		log := filepath.Join(dir, "member.log")
		testkit.Must(t, os.WriteFile(log, bytes.Repeat([]byte("old line\n"), 1<<17), 0o600))
		oracle.Start(t, bin, oracle.Options{Args: []string{
			"--log-outputs", log, "--enable-log-rotation", `--log-rotation-config-json={"maxsize": 1, "maxbackups": 3}`,
		}})
		old, err := filepath.Glob(filepath.Join(dir, "member-????-??-??T??-??-??.???.log"))
		if err != nil || len(old) != 1 {
			t.Errorf("%s: old files %v, %v", bin.Name, old, err)
		}
		fresh, err := os.ReadFile(log)
		if err != nil || len(fresh) == 0 || bytes.Contains(fresh, []byte("old line")) {
			t.Errorf("%s: the log has %d bytes, %v", bin.Name, len(fresh), err)
		}
	}
}

func TestAllFeatureGatesCanBeEnabled(t *testing.T) {
	t.Parallel()
	reference, underTest := pair(t, "--feature-gates=AllAlpha=true,AllBeta=true")
	for _, m := range []*oracle.Member{reference, underTest} {
		leases, keys := pb.NewLeaseClient(m.Dial()), pb.NewKVClient(m.Dial())
		granted := testkit.Value(leases.LeaseGrant(context.Background(), &pb.LeaseGrantRequest{TTL: 3600}))(t)
		if _, err := keys.Put(context.Background(), &pb.PutRequest{Key: []byte("a"), Lease: granted.ID}); err != nil {
			t.Error(err)
		}
		if _, err := leases.LeaseRevoke(context.Background(), &pb.LeaseRevokeRequest{ID: granted.ID}); err != nil {
			t.Error(err)
		}
	}
}
