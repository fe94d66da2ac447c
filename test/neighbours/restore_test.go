package neighbours

import (
	"crypto/rand"
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The recipe for Kubernetes runs the command in the member's container, so that both share the manifest's limit.
func TestRestoringDeletedKeysFitsBesideTheMemberInItsPod(t *testing.T) {
	const keys, maxResident = 1_000_000, 256 << 20
	if !*full {
		testkit.SkipExpected(t, "it takes minutes; make ci SUITE=load/neighbors LONG=1 runs it")
	}
	manifest := testkit.Read(t, "../../packaging/containers/kubernetes.yaml")
	gib := regexp.MustCompile(`limits: \{memory: (\d+)Gi\}`).FindStringSubmatch(manifest)[1]
	inPod := memoryLimit(t, testkit.Value(strconv.Atoi(gib))(t)<<30)
	target := "file://" + t.TempDir()
	kvd := oracle.Kvd(t)
	m := oracle.Start(t, kvd, oracle.Options{Args: []string{"--backup=" + target}, Wrapper: inPod})
	kv := pb.NewKVClient(m.Dial())
	for first := 0; first < keys; first += 100 {
		txn := &pb.TxnRequest{}
		for i := first; i < first+100; i++ {
			value := make([]byte, 256)
			testkit.Value(rand.Read(value))(t)
			txn.Success = append(txn.Success, put(fmt.Sprintf("app/items/%012d", i), value))
		}
		testkit.Value(kv.Txn(t.Context(), txn))(t)
	}
	testkit.Value(kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("app/"), RangeEnd: []byte("app0")}))(t)

	args := slices.Concat(inPod, []string{
		kvd.Path, "restore", target, "--before", "deleted app/", "--prefix", "app/", "--into", m.ClientURL, "--yes",
	})
	restore := exec.CommandContext(t.Context(), args[0], args[1:]...)
	restore.Env = oracle.Environment()
	if output, err := restore.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
	if usage, _ := restore.ProcessState.SysUsage().(*syscall.Rusage); usage.Maxrss<<10 > maxResident {
		t.Errorf("the command took %d MiB, want at most %d", usage.Maxrss>>10, maxResident>>20)
	}
	count := &pb.RangeRequest{Key: []byte("app/"), RangeEnd: []byte("app0"), CountOnly: true}
	if got := testkit.Value(kv.Range(t.Context(), count))(t).GetCount(); got != keys {
		t.Errorf("%d of %d keys are back", got, keys)
	}
}
