package main

import (
	"context"
	"crypto/sha256"
	"io"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/grpclog"

	"kvd/cmd/internal/cli"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// isCompleteSnapshot reports whether b is a complete snapshot, based on its trailing hash.
func isCompleteSnapshot(b []byte) bool {
	body := len(b) - sha256.Size
	return body > 0 && sha256.Sum256(b[:body]) == [sha256.Size]byte(b[body:])
}

func TestSnapshotIsWrittenIntoAPipe(t *testing.T) {
	a, _ := newFakes(t)
	dir := t.TempDir()
	path := filepath.Join(dir, "pipe")
	testkit.Must(t, unix.Mkfifo(path, 0o600))
	read := make(chan []byte, 1)
	go func() {
		pipe, err := os.Open(path)
		if err != nil {
			t.Error(err)
			read <- nil
			return
		}
		defer pipe.Close()
		b, _ := io.ReadAll(pipe) // The hash detects a short read.
		read <- b
	}()
	if r := runInProcess(t, exchange{}, []string{"snapshot", "save", path, "--endpoints", a.addr}); r.code != 0 || !strings.Contains(r.out, "saved at "+path) {
		t.Fatalf("%+v", r)
	}
	if !isCompleteSnapshot(<-read) {
		t.Error("the pipe did not deliver a snapshot")
	}
	if info, err := os.Lstat(path); err != nil || info.Mode()&os.ModeNamedPipe == 0 {
		t.Errorf("the pipe is %v now (%v)", info.Mode(), err)
	}
	// An output that receives the snapshot must contain nothing else.
	for _, name := range []string{"/dev/stdout", "-"} {
		r := runInProcess(t, exchange{}, []string{"snapshot", "save", name, "--endpoints", a.addr})
		if r.code != 0 || !isCompleteSnapshot([]byte(r.out)) || !strings.Contains(r.errs, "saved at /dev/stdout") {
			t.Errorf("%s: exit %d, %d bytes: %s", name, r.code, len(r.out), r.errs)
		}
	}
}

func TestSnapshotRejectsADirectoryBeforeDownloading(t *testing.T) {
	a, _ := newFakes(t)
	r := runInProcess(t, exchange{}, []string{"snapshot", "save", t.TempDir(), "--endpoints", a.addr})
	if r.code != cli.ExitInterrupted || !strings.Contains(r.errs, "specify a file in it") || len(a.takeCalls()) > 0 {
		t.Errorf("%+v", r)
	}
}

func TestSnapshotDoesNotFollowASymlinkedPartFile(t *testing.T) {
	a, _ := newFakes(t)
	dir := t.TempDir()
	path, victim := filepath.Join(dir, "s.db"), filepath.Join(dir, "victim")
	testkit.Must(t, os.WriteFile(victim, []byte("precious"), 0o600))
	testkit.Must(t, os.Symlink(victim, path+".part"))
	if r := runInProcess(t, exchange{}, []string{"snapshot", "save", path, "--endpoints", a.addr}); r.code != 0 {
		t.Fatalf("%+v", r)
	}
	if b, err := os.ReadFile(victim); err != nil || string(b) != "precious" {
		t.Errorf("the file elsewhere holds %d bytes, %v", len(b), err)
	}
	if info, err := os.Lstat(path); err != nil || !info.Mode().IsRegular() {
		t.Errorf("the snapshot is %v, %v", info.Mode(), err)
	}
}

func TestOutputFollowsASymlinkInsteadOfReplacingIt(t *testing.T) {
	a, _ := newFakes(t)
	for _, command := range []string{"snapshot save", "support --config-file=none.toml -o"} {
		t.Chdir(t.TempDir())
		testkit.Must(t, os.Symlink("kept", "link"))
		if r := runInProcess(t, exchange{}, append(strings.Fields(command), "link", "--endpoints", a.addr)); r.code != 0 {
			t.Fatalf("%s: %+v", command, r)
		}
		to, _ := os.Readlink("link")
		if info, err := os.Stat("kept"); to != "kept" || err != nil || info.Size() == 0 {
			t.Errorf("%s: the link leads to %q; %v", command, to, err)
		}
	}
}

func TestSnapshotComesFromAHealthyEndpoint(t *testing.T) {
	_, corrupt := newFakes(t)
	full := fakeetcd.Start(t, &fake{name: "A", full: true}).Addr
	save := func(endpoints ...string) result {
		environ := []string{"ETCDCTL_ENDPOINTS=" + strings.Join(endpoints, ","), "KVCTL_JOB_PORT=tcp://127.0.0.1:1"}
		return runWith(environ, "", []string{"snapshot", "save", "-", "--command-timeout=1m"})
	}
	if r := save(closedEndpoint, corrupt.addr, full); r.code != 0 || !isCompleteSnapshot([]byte(r.out)) {
		t.Errorf("exit %d: %s", r.code, r.errs)
	}
	if r := save(corrupt.addr, corrupt.addr); r.code != cli.ExitInterrupted || r.out != "" || !strings.Contains(r.errs, "CORRUPT") {
		t.Errorf("without a healthy endpoint: %+v", r)
	}
}

// leaderless is a member that has no leader for a number of status requests.
type leaderless struct {
	fake
	remaining atomic.Int64
}

func startLeaderless(t *testing.T, requests int64) (endpoint string) {
	t.Helper()
	m := &leaderless{}
	m.remaining.Store(requests)
	return fakeetcd.Start(t, m).Addr
}

func (l *leaderless) Status(ctx context.Context, r *pb.StatusRequest) (*pb.StatusResponse, error) {
	status, err := l.fake.Status(ctx, r)
	if l.remaining.Add(-1) >= 0 {
		status.Leader = 0
	}
	return status, err
}

func TestSnapshotOfAMemberWithoutALeaderIsKeptButFails(t *testing.T) {
	t.Parallel()
	for name, code := range map[string]int{"kvctl": cli.ExitError, "etcdctl": 0} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			path := filepath.Join(t.TempDir(), "db")
			args := []string{"snapshot", "save", path, "--endpoints", startLeaderless(t, math.MaxInt64)}
			var errs strings.Builder
			p := &program{
				etcdctl: name == "etcdctl", out: io.Discard, errs: &errs,
				environ: withLongTimeouts(nil, args), grpcLog: func(grpclog.LoggerV2) {},
			}
			if got := p.execute(args); got != code {
				t.Errorf("exit %d, want %d", got, code)
			}
			testkit.Contains(t, errs.String(), "may lack recent writes", "has no leader")
			if !isCompleteSnapshot([]byte(testkit.Read(t, path))) {
				t.Error("the file is not a snapshot")
			}
		})
	}
}

func TestSnapshotWaitsForAnElection(t *testing.T) {
	if r := runWith(nil, "", []string{"snapshot", "save", "-", "--endpoints", startLeaderless(t, 1)}); r.code != 0 {
		t.Errorf("exit %d: %s", r.code, r.errs)
	}
}

// statusProbe is a member that records a status request that arrives before a file exists.
type statusProbe struct {
	fake
	path       string
	askedEarly atomic.Bool
}

func (m *statusProbe) Status(ctx context.Context, r *pb.StatusRequest) (*pb.StatusResponse, error) {
	if _, err := os.Stat(m.path); err != nil {
		m.askedEarly.Store(true)
	}
	return m.fake.Status(ctx, r)
}

// A slow status request would otherwise use up --command-timeout, and fail a download that etcdctl completes.
func TestAsEtcdctlTheLeaderCheckFollowsTheDownload(t *testing.T) {
	m := &statusProbe{path: filepath.Join(t.TempDir(), "db")}
	r := runWith([]string{"NAME=etcdctl"}, "", []string{"snapshot", "save", m.path, "--endpoints", fakeetcd.Start(t, m).Addr})
	if r.code != 0 || m.askedEarly.Load() {
		t.Errorf("status requested before the file was saved: %v; %+v", m.askedEarly.Load(), r)
	}
}
