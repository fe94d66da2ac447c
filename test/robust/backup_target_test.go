package robust

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestSecondClusterWithTheSameBackupPrefixIsRejected starts both at once.
func TestSecondClusterWithTheSameBackupPrefixIsRejected(t *testing.T) {
	t.Parallel()
	s3 := startS3(t)
	var both []*oracle.Member
	for i := range 2 {
		both = append(both, oracle.Launch(t, oracle.Kvd(t), oracle.Options{
			Token: fmt.Sprint("cluster ", i), Env: s3.variables, Args: append([]string{"--backup=s3://backups/shared"}, slowElections...),
		}))
	}
	testkit.Eventually(t, "one is refused", func() bool {
		first, second := strings.Contains(both[0].Log(), "needs its own prefix"), strings.Contains(both[1].Log(), "needs its own prefix")
		if first && second {
			t.Fatal("both are refused")
		}
		return first || second
	})
	waitBackup(t, s3.variables, "s3://backups/shared", 0)
}

// A real server verifies the uploaded pieces and serves the range requests.
func TestLargeSnapshotIsRestoredOverBreakingConnections(t *testing.T) {
	t.Parallel()
	const target = "s3://backups/large"
	s3, kvd := startS3(t), oracle.Kvd(t)
	s3.inject(respondWithError(http.StatusServiceUnavailable, "SlowDown")) // until there is much for a snapshot
	m := oracle.Start(t, kvd, oracle.Options{Env: s3.variables, Args: append([]string{"--backup=" + target}, slowElections...)})
	newest := putNoise(t, m, 20, 1<<20)
	var pieces, breaks atomic.Int64
	s3.inject(func(answer http.ResponseWriter, r *http.Request, server http.Handler) bool {
		if r.URL.Query().Has("partNumber") {
			pieces.Add(1)
		}
		server.ServeHTTP(&breakingWriter{ResponseWriter: answer, left: 3 << 20, breaks: &breaks}, r)
		return true
	})
	waitBackup(t, s3.variables, target, newest)
	hash := testkit.Value(pb.NewMaintenanceClient(m.Dial()).HashKV(t.Context(), &pb.HashKVRequest{Revision: newest}))(t)
	if got := restoreAt(t, s3.variables, target, newest); got.Hash != hash.GetHash() {
		t.Errorf("the backup has the hash %d, the member answered %d", got.Hash, hash.GetHash())
	}
	if pieces.Load() < 2 || breaks.Load() < 6 {
		t.Errorf("only %d pieces were sent, and %d answers broke off", pieces.Load(), breaks.Load())
	}
}

// putNoise writes values that cannot be compressed, and returns the last revision.
func putNoise(t *testing.T, m *oracle.Member, values, size int) (newest int64) {
	t.Helper()
	keys, random := pb.NewKVClient(m.Dial()), rand.NewChaCha8([32]byte{1})
	for i := range values {
		value := make([]byte, size)
		random.Read(value) // it never fails
		put := testkit.Value(keys.Put(t.Context(), &pb.PutRequest{Key: fmt.Appendf(nil, "%d", i), Value: value}))(t)
		newest = put.GetHeader().GetRevision()
	}
	return newest
}

// TestBackupCatchesUpAfterItsDiskWasFull writes more than the target has space for, which must not block any
// write.
func TestBackupCatchesUpAfterItsDiskWasFull(t *testing.T) {
	t.Parallel()
	dir, grow := smallDisk(t, "1m")
	target := "file://" + dir
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: append([]string{"--backup=" + target}, slowElections...)})
	waitBackup(t, nil, target, 0)
	newest := putNoise(t, m, 40, 64<<10)
	m.WaitLog("no space left on device")
	grow("64m")
	waitBackup(t, nil, target, newest)
	hash := testkit.Value(pb.NewMaintenanceClient(m.Dial()).HashKV(t.Context(), &pb.HashKVRequest{Revision: newest - 20}))(t)
	if got := restoreAt(t, nil, target, newest-20); got.Hash != hash.GetHash() {
		t.Errorf("revision %d has the hash %d, the member answered %d", newest-20, got.Hash, hash.GetHash())
	}
}

// The survivor's log is longer than the backup, but ends with entries that were never committed.
func TestRecoverNamesANewerBackupWithTheCommandThatRestoresIt(t *testing.T) {
	t.Parallel()
	s3, keyFile := startS3(t), filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(keyFile, []byte(strings.Repeat("5a", 32)), 0o600))
	_, endpoint, _ := strings.Cut(s3.variables[0], "=")
	target, keyFlag := "s3://backups/kvd?endpoint="+endpoint, "--backup-key-file="+keyFile
	// The first host remains the leader on a busy machine, and for a while after it has lost its followers.
	const slowElection = "election-timeout = 20000"
	newHost := func(name string) *managed {
		h := oracle.NewHost(t, name, slowElection, fmt.Sprintf("backup = [%q]", target), fmt.Sprintf("backup-key-file = %q", keyFile))
		h.Wrapper = append([]string{"env"}, s3.variables...)
		return &managed{Host: h, t: t}
	}
	putAndAwaitBackup := func(h *managed, target string) {
		client := h.Client()
		var put *clientv3.PutResponse
		testkit.Retry(t, "a write", func(ctx context.Context) (err error) {
			put, err = client.Put(ctx, "greeting", "hello")
			return err
		})
		waitBackup(t, s3.variables, target, put.Header.Revision, keyFlag)
	}
	hosts := formCluster(t, newHost("one"), newHost("two"), newHost("three"))
	one, two, three := hosts[0], hosts[1], hosts[2]
	moveLeader(hosts, one)
	client := one.Client()
	testkit.Value(client.Get(t.Context(), "greeting"))(t)
	two.Kill()
	three.Kill()
	ctx, cancel := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	const uncommitted = 100
	for range uncommitted {
		writers.Go(func() { client.Put(ctx, "uncommitted", "") })
	}
	testkit.Eventually(t, "the writes are in the WAL", func() bool {
		files := testkit.Value(filepath.Glob(one.DataFile("member/wal/*.wal")))(t)
		return strings.Count(testkit.Read(t, files[0]), "uncommitted") >= uncommitted
	})
	one.Kill()
	cancel()
	writers.Wait()
	for _, h := range hosts[1:] {
		testkit.Must(t, os.WriteFile(h.ConfigFile, []byte(strings.Replace(testkit.Read(t, h.ConfigFile), slowElection, "", 1)), 0o600))
		h.Relaunch()
	}
	putAndAwaitBackup(three, target)
	two.Kill()
	three.Kill()

	plan, err := oracle.Binary{Path: "env"}.Run(t, append(slices.Clone(s3.variables),
		oracle.Kvd(t).Path, "cluster", "recover", "--config-file="+one.ConfigFile, "--no-start")...)
	if err == nil {
		t.Fatalf("the command has not asked for confirmation:\n%s", plan)
	}
	testkit.Contains(t, plan, "Warning: the backup in s3://backups/kvd",
		fmt.Sprintf(`"kvd cluster recover --from '%s' --backup-key-file %s"`, target, keyFile))
	one.KvdCluster("recover", "--from", target, keyFlag)
	one.Restart()
	testkit.Contains(t, one.MustKvctl("get", "greeting"), "hello")

	putAndAwaitBackup(one, target)
	one.Kill()
	testkit.Contains(t, one.KvdCluster("recover", "--from", target, keyFlag), "has already restored")
}

func TestEmptiedMembersDoNotBootstrapOverTheirBackup(t *testing.T) {
	t.Parallel()
	dir, kvd := t.TempDir(), oracle.Kvd(t)
	target := "file://" + dir
	c := oracle.NewCluster(t, oracle.ClusterOptions{Args: []string{"--backup=" + target}})
	for i := range 3 {
		c.Append(c.NewMember(i, kvd))
	}
	for _, m := range c.Members {
		m.Cluster = c.InitialCluster()
	}
	first, second, late := c.Members[0], c.Members[1], c.Members[2]
	c.Launch(0)
	c.Launch(1)
	second.WaitReady()
	waitBackup(t, nil, target, putNoise(t, second, 1, 10))
	c.Launch(2)
	late.WaitReady()

	c.Kill(0, 1, 2)
	for _, m := range c.Members[:2] {
		testkit.Must(t, os.RemoveAll(m.DataDir))
	}
	// The first member cannot see the backup, but that does not make the second one late.
	testkit.Must(t, os.Rename(dir, dir+"-away"))
	first.Relaunch()
	first.WaitLog("cannot check whether the backup target")
	testkit.Retry(t, "the first member answers its peers", func(ctx context.Context) error {
		response, err := http.DefaultClient.Do(testkit.Value(http.NewRequestWithContext(ctx, http.MethodGet, first.PeerURL+"/members", nil))(t))
		if err != nil {
			return err
		}
		return response.Body.Close()
	})
	testkit.Must(t, os.Rename(dir+"-away", dir))
	second.Relaunch()
	second.WantFailure(t, 78, "already holds a backup")

	testkit.Must(t, os.Rename(dir, dir+"-away"))
	testkit.Must(t, os.Mkdir(dir, 0o700))
	second.Restart()
}

func TestHungBackupTargetBlocksNoFirstStart(t *testing.T) {
	t.Parallel()
	s3 := startS3(t)
	s3.inject(func(_ http.ResponseWriter, r *http.Request, _ http.Handler) bool {
		<-r.Context().Done()
		return true
	})
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Env: s3.variables, Args: []string{"--backup=s3://backups/kvd"}})
	m.WaitLog("cannot check whether the backup target")
}

func TestUnreadableSnapshotStopsNeitherTheUploadsNorLaterRestores(t *testing.T) {
	t.Parallel()
	const target = "s3://backups/kvd"
	b := startS3(t)
	c := newCluster(t, oracle.ClusterOptions{Size: 1, Args: []string{"--backup=" + target}, Member: func(_ int, o *oracle.Options) {
		o.Env = b.variables
	}})
	m := c.Members[0]
	waitBackup(t, b.variables, target, putNoise(t, m, 1, 10))
	m.Stop()
	damaged := filepath.Base(testkit.Value(filepath.Glob(b.directory + "/kvd/*/snapshot-*"))(t)[0])
	b.inject(func(w http.ResponseWriter, r *http.Request, server http.Handler) bool {
		return strings.HasSuffix(r.URL.Path, damaged) && respondWithError(http.StatusServiceUnavailable, "SlowDownRead")(w, r, server)
	})
	m.Restart()
	revision := putNoise(t, m, 1, 10)
	testkit.Eventually(t, "another snapshot is uploaded", func() bool {
		return len(testkit.Value(filepath.Glob(b.directory+"/kvd/*/snapshot-*"))(t)) > 1
	})
	waitBackup(t, b.variables, target, revision)
}
