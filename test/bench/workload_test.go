package main

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestWorkloads runs on one filled member, which its last parts spoil.
func TestWorkloads(t *testing.T) {
	ctx := t.Context()
	kvd := testkit.Value(newSubject(kvdName, oracle.Kvd(t).Path))(t).with("--unsafe-no-fsync", "--bcrypt-cost=4")
	member := testkit.Value(kvd.startFilled(ctx, t.TempDir(), false))(t)
	t.Cleanup(member.Kill)
	st := &stage{process: member, duration: 200 * time.Millisecond, warm: 40 * time.Millisecond, limit: 1000, seed: 1}
	kv := oracle.NewClient(t, clientv3.Config{Endpoints: []string{member.addr}})

	for _, w := range workloads() {
		if strings.HasPrefix(w.name, "authput") {
			continue // "put" twelve times, with what "login" sets up
		}
		t.Run(w.name, func(t *testing.T) {
			m := testkit.Value(w.run(ctx, st))(t)
			wantFigures(t, m, cpuPerOp, opsPerSecond, residentAfter)
			if !strings.HasPrefix(w.name, "keepalive") { // see keep
				wantFigures(t, m, latencyMedian, latencyTail)
			}
			if want := floodPerS * st.duration.Seconds() * watchers; w.name == "watchflood" && m["ops"] != want {
				t.Errorf("%v events, want %v", m["ops"], want)
			}
		})
	}
	t.Run("through a proxy", func(t *testing.T) { testProxyWorkloads(t, *st) })
	t.Run("memory is read after a fixed number of requests", func(t *testing.T) {
		short := *st
		short.duration = 10 * time.Millisecond
		want := map[string]float64{"smallstore": 250, "smallstorecalm": 120, "memget": 250, "memlease": 200}
		for _, w := range smallStoreWorkloads() {
			m := testkit.Value(w.run(ctx, &short))(t)
			wantFigures(t, m, residentAfter, anonAfter, peakAfter)
			if m["ops"] != want[w.name] {
				t.Errorf("%s: %v requests, want %v", w.name, m["ops"], want[w.name])
			}
		}
	})
	t.Run("allocations are counted per put", func(t *testing.T) {
		m := testkit.Value(clusterWorkloads()[0].run(ctx, &clusterStage{stage: *st}))(t)
		if m[bytesPerOp] < float64(small.bytes) || m[allocsPerOp] < 1 || m[allocsPerOp] > m[bytesPerOp]/8 {
			t.Errorf("%v bytes in %v allocations", m[bytesPerOp], m[allocsPerOp])
		}
	})
	t.Run("the CPU of all members counts", func(t *testing.T) {
		one := testkit.Value(usageOfAll(st.servers()))(t)
		three := testkit.Value(usageOfAll((&stage{process: member, others: []*process{member, member}}).servers()))(t)
		if three.CPU < 3*one.CPU || one.CPU == 0 {
			t.Errorf("three times %v make %v", one.CPU, three.CPU)
		}
	})
	t.Run("followers serve the reads", func(t *testing.T) {
		cs := &clusterStage{stage: *st}
		cs.others = []*process{member}
		cs.process = &process{Server: member.Server, subject: kvd, addr: testkit.FreeAddress(t)} // a leader that does not listen
		for _, w := range selectWorkloads(clusterWorkloads(), func(w clusterWorkload) bool { return w.name == "get3" || w.name == "put3" }) {
			if m, err := w.run(ctx, cs); (err == nil) != (w.name == "get3") {
				t.Errorf("%s without the leader: %v, %v", w.name, m, err)
			}
		}
	})
	t.Run("the answer for another key is found", func(t *testing.T) {
		body := testkit.Value(proto.Marshal((*pb.RangeResponse)(testkit.Value(kv.Get(ctx, string(small.key(7))))(t))))(t)
		testkit.Must(t, checkGet(body, small, 7))
		if checkGet(body, small, 8) == nil {
			t.Error("the answer for key 7 was taken for key 8")
		}
	})
	for _, fault := range []struct {
		name string
		op   clientv3.Op
	}{
		{"a wrong value of the right length", clientv3.OpPut(string(large.key(1)), string(large.value(2)))},
		{"a short answer", clientv3.OpDelete(string(large.key(2)), clientv3.WithRange(string(large.end())))},
	} {
		t.Run(fault.name+" is found", func(t *testing.T) {
			testkit.Value(kv.Do(ctx, fault.op))(t)
			for _, w := range selectWorkloads(workloads(), func(w workload) bool { return w.name == "range" || w.name == "stream" }) {
				if m, err := w.run(ctx, st); err == nil {
					t.Errorf("%s was measured: %v", w.name, m)
				}
			}
		})
	}
}

func testProxyWorkloads(t *testing.T, st stage) {
	ps := &proxyStage{stage: st, member: st.process.addr, metrics: "http://" + st.process.addr + "/metrics"}
	proxy := *st.process.subject
	proxy.commandLine = proxyArgs(kvdName, ps.member)
	ps.process = testkit.Value(proxy.serve(t.Context(), t.TempDir(), false))(t)
	t.Cleanup(ps.process.Kill)
	testkit.Eventually(t, "the watches of earlier workloads end", func() bool { return testkit.Value(watchesAt(t.Context(), ps.metrics))(t) == 0 })
	for _, w := range proxyWorkloads() {
		m := testkit.Value(w.run(t.Context(), ps))(t)
		wantFigures(t, m, cpuPerOp, opsPerSecond, latencyMedian, latencyTail, residentAfter)
		if w.name == "proxyadds" {
			wantFigures(t, m, directMedian)
		}
		if w.name == "proxywatch" && (m[watchesBehind] < 1 || m["ops"] != proxyWatchers*float64(int64(proxyPuts*st.duration.Seconds()))) {
			t.Errorf("%v watches at the member, %v events", m[watchesBehind], m["ops"])
		}
	}
}

func wantFigures(t *testing.T, m metrics, names ...string) {
	t.Helper()
	for _, name := range names {
		if m[name] <= 0 {
			t.Errorf("%s is %v in %v", name, m[name], m)
		}
	}
}

func TestDriveStopsAtItsLimit(t *testing.T) {
	calls := op(func(context.Context) error { return nil })
	tally, err := drive(t.Context(), []op{calls, calls}, time.Minute, 100)
	if err != nil || tally.ops != 100 {
		t.Errorf("%d operations, %v; want 100", tally.ops, err)
	}
}

func TestDriveStopsAtTheFirstError(t *testing.T) {
	broken := op(func(context.Context) error { return os.ErrInvalid })
	fine := op(func(ctx context.Context) error { return ctx.Err() })
	if _, err := drive(t.Context(), []op{fine, broken}, time.Minute, 1<<40); err == nil {
		t.Error("no error")
	}
}
