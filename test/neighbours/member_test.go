package neighbours

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	memoryMax = 512 << 20
	openFiles = 2048 // few, so that a neighbor can exhaust them quickly

	password   = "secret"
	ordinary   = "ordinary" // the user that the others must not affect
	sharedKeys = 50_000     // of 256 bytes below "shared/keys/", which the neighbors read
)

// prepare returns a data directory with keys, and a user for each client.
func prepare(t *testing.T, server oracle.Binary) string {
	t.Helper()
	m := oracle.Start(t, server, oracle.Options{})
	kv := pb.NewKVClient(m.Dial())
	for first := 0; first < sharedKeys; first += 100 {
		txn := &pb.TxnRequest{}
		for i := first; i < first+100; i++ {
			txn.Success = append(txn.Success, put(fmt.Sprintf("shared/keys/%06d", i), fmt.Appendf(nil, "%0256d", i*7919%sharedKeys)))
		}
		testkit.Value(kv.Txn(t.Context(), txn))(t)
	}
	kvctl := func(args ...string) {
		oracle.Kvctl(t).MustRun(t, append([]string{"--endpoints", m.Address()}, args...)...)
	}
	addUser := func(name, prefix string) {
		kvctl("role", "add", name)
		kvctl("role", "grant-permission", name, "--prefix", "readwrite", prefix)
		kvctl("user", "add", name+":"+password)
		kvctl("user", "grant-role", name, name)
	}
	addUser(ordinary, "ordinary/")
	for _, n := range all() {
		addUser(n.name, "shared/")
	}
	if server.Name == "kvd" {
		// Space is the one thing that only an operator can share out: a full store is full for all.
		kvctl("role", "limit", "keys", "keys=500000", "--prefix", "shared/small/")
	}
	kvctl("user", "add", "root:"+password)
	kvctl("user", "grant-role", "root", "root")
	kvctl("auth", "enable")
	m.Stop()
	return m.DataDir
}

// startConfined runs a member on a copy of data, with the bounds of a small host.
func startConfined(t *testing.T, server oracle.Binary, data string) *oracle.Member {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "data")
	if out, err := exec.Command("cp", "-a", data, dir).CombinedOutput(); err != nil {
		t.Fatal(err, string(out))
	}
	unix.Sync() // or the member's syncs wait for the copy, and for what the last test has removed
	return oracle.Start(t, server, oracle.Options{
		DataDir: dir,
		Args:    []string{"--cors=https://allowed.test:443"},
		Wrapper: append(memoryLimit(t, memoryMax), "taskset", "-c", twoProcessors(t), "prlimit", fmt.Sprint("--nofile=", openFiles)),
	})
}

// memoryLimit returns a command that runs its arguments in a control group with a limit in bytes.
func memoryLimit(t *testing.T, limit int) []string {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("a limit of memory needs root")
	}
	own := regexp.MustCompile(`(?m)^\d+:memory:(.*)$`).FindSubmatch(testkit.Value(os.ReadFile("/proc/self/cgroup"))(t))
	if own != nil {
		parent := filepath.Join("/sys/fs/cgroup/memory", string(own[1]))
		return inNewGroup(t, limit, parent, "memory.limit_in_bytes", "memory.swappiness")
	}
	if _, err := os.Stat("/run/systemd/system"); err == nil { // The tree of version 2 belongs to systemd.
		return []string{"systemd-run", "--scope", "--quiet", "-p", fmt.Sprint("MemoryMax=", limit), "-p", "MemorySwapMax=0"}
	}
	if _, err := os.Stat("/sys/fs/cgroup/cgroup.controllers"); err != nil {
		t.Skip("there are no control groups:", err)
	}
	return inNewGroup(t, limit, "/sys/fs/cgroup", "memory.max", "memory.swap.max")
}

// inNewGroup creates a control group with a memory limit and without swap, and returns a command that
// runs its arguments there.
func inNewGroup(t *testing.T, limit int, parent, limitFile, swapFile string) []string {
	t.Helper()
	group, err := os.MkdirTemp(parent, "kvd-") //nolint:usetesting // a control group, not a directory for files
	if err != nil {
		t.Skip("no control group can be made:", err)
	}
	t.Cleanup(func() { os.Remove(group) })
	if err := os.WriteFile(filepath.Join(group, limitFile), fmt.Append(nil, limit), 0); err != nil {
		t.Skip("the memory controller is unavailable:", err)
	}
	testkit.Must(t, os.WriteFile(filepath.Join(group, swapFile), []byte("0"), 0))
	return []string{"sh", "-c", `echo $$ >"$0/cgroup.procs" && exec "$@"`, group}
}

// anonymousMiB is the memory of a process that the kernel cannot take back; 0 once it has ended.
func anonymousMiB(pid int) int {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(status), "RssAnon:")
	kib, _, _ := strings.Cut(strings.TrimSpace(rest), " ")
	n, _ := strconv.Atoi(kib)
	return n >> 10
}

// socketsMiB is the data that waits in a member's sockets. Version 1 of control groups does not count it in the limit.
func socketsMiB(m *oracle.Member) int {
	table, _ := os.ReadFile("/proc/net/tcp")
	local := fmt.Sprintf(":%04X", netip.MustParseAddrPort(m.Address()).Port())
	sum := 0
	for line := range strings.Lines(string(table)) {
		if fields := strings.Fields(line); strings.HasSuffix(fields[1], local) {
			var out, in int
			fmt.Sscanf(fields[4], "%x:%x", &out, &in)
			sum += out + in
		}
	}
	return sum >> 20
}

// fillIndex adds keys until the index is at its quota. It first writes the keys that the neighbors need,
// because their own puts will be rejected.
func fillIndex(t *testing.T, m *oracle.Member) {
	conn := m.Dial()
	ctx := metadata.AppendToOutgoingContext(t.Context(), "token", testkit.Value(login(t.Context(), pb.NewAuthClient(conn), fillsIndex))(t))
	testkit.Must(t, putUnread(ctx, conn))
	for n := range doomedKeys {
		testkit.Must(t, putDoomed(ctx, conn, n))
	}
	var err error
	for n := 0; err == nil; n++ {
		err = longKeys(ctx, nil, conn, n)
	}
	if !isNoSpaceError(err) {
		t.Fatal(err)
	}
	testkit.Eventually(t, "the index, and not the database, is what is full", func() bool { // the gauge follows once a second
		after := metrics(t, m)
		return after("\nkvd_index_bytes ") >= after("\nkvd_index_quota_bytes ")*9/10
	})
}

// metrics reads the member's metrics. Its result finds the number that follows a text; 0 if the member does not say.
func metrics(t *testing.T, m *oracle.Member) (after func(text string) int) {
	ctx, cancel := context.WithTimeout(t.Context(), callTimeout)
	defer cancel()
	_, page, _ := m.Get(ctx, "/metrics")
	return func(text string) int {
		_, rest, _ := strings.Cut(page, text)
		var n float64
		fmt.Sscan(rest, &n)
		return int(n)
	}
}

// isNoSpaceError reports whether a write was rejected for lack of space.
func isNoSpaceError(err error) bool {
	return status.Code(err) == codes.ResourceExhausted && strings.Contains(err.Error(), "space exceeded")
}

// slowSyncs counts the syncs of the log that took more than 64 ms; 0 if the member does not say.
func slowSyncs(t *testing.T, m *oracle.Member) int {
	const upTo = "etcd_disk_wal_fsync_duration_seconds_bucket"
	after := metrics(t, m)
	return after(upTo+`{le="+Inf"}`) - after(upTo+`{le="0.064"}`)
}

func login(ctx context.Context, auth pb.AuthClient, user string) (token string, err error) {
	r, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: password})
	return r.GetToken(), err
}

func put(key string, value []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: value}}}
}

// twoProcessors lists two of the processors that this process may use.
func twoProcessors(t *testing.T) string {
	t.Helper()
	var allowed unix.CPUSet
	testkit.Must(t, unix.SchedGetaffinity(0, &allowed))
	var list []string
	for i := 0; len(list) < min(2, allowed.Count()); i++ {
		if allowed.IsSet(i) {
			list = append(list, strconv.Itoa(i))
		}
	}
	return strings.Join(list, ",")
}
