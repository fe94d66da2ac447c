package compat

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	bolt "go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/proto"

	"kvd/internal/bootstrap"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// bigSnapshot writes a snapshot of n keys without a server, which would take
// minutes. Every key was written once.
func bigSnapshot(t *testing.T, n, valueBytes int) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "big.db")
	db := testkit.Value(bolt.Open(path, 0o600, &bolt.Options{NoSync: true, NoFreelistSync: true, NoGrowSync: true}))(t)
	value := make([]byte, valueBytes)
	for at := 0; at < n; {
		err := db.Update(func(tx *bolt.Tx) error {
			keys, err := tx.CreateBucketIfNotExists([]byte("key"))
			if err != nil {
				return err
			}
			keys.FillPercent = 0.9
			for end := min(at+50_000, n); at < end; at++ {
				rev := int64(at + 2)
				row := append(binary.BigEndian.AppendUint64(nil, uint64(rev)), "_\x00\x00\x00\x00\x00\x00\x00\x00"...)
				for i := range 4 { // no two alike
					binary.LittleEndian.PutUint64(value[i*16:], uint64(at*4+i)*0x9E3779B97F4A7C15)
				}
				kv, err := proto.Marshal(&mvccpb.KeyValue{
					Key: fmt.Appendf(nil, "/registry/things/%07d", at), Value: value, CreateRevision: rev, ModRevision: rev, Version: 1,
				})
				if err != nil {
					return err
				}
				if err := keys.Put(row, kv); err != nil {
					return err
				}
			}
			meta, err := tx.CreateBucketIfNotExists([]byte("meta"))
			if err != nil {
				return err
			}
			return errors.Join(meta.Put([]byte("storageVersion"), []byte("3.7.0")),
				meta.Put([]byte("consistent_index"), binary.BigEndian.AppendUint64(nil, uint64(at+5))),
				meta.Put([]byte("term"), binary.BigEndian.AppendUint64(nil, 2)))
		})
		testkit.Must(t, err)
	}
	testkit.Must(t, db.Close())
	addDigest(t, path)
	return path
}

// addDigest makes a snapshot of a database.
func addDigest(t *testing.T, path string) {
	t.Helper()
	f := testkit.Value(os.OpenFile(path, os.O_RDWR, 0))(t)
	defer f.Close()
	sum := sha256.New()
	testkit.Value(io.Copy(sum, f))(t)
	testkit.Value(f.Write(sum.Sum(nil)))(t)
}

// peak runs a binary and returns its peak resident memory, including mapped files, and its terminal output.
// Once the file that it writes exists, the process is paused repeatedly, for half a second in all, because
// progress is shown only for long operations.
func peak(t *testing.T, bin oracle.Binary, writes string, args ...string) (bytes int64, shown string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), bin.Path, args...)
	terminal, screen := testkit.Terminal(t, 80)
	cmd.Stderr, cmd.Dir = screen, t.TempDir()
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")} // no GOMEMLIMIT
	testkit.Must(t, cmd.Start())
	screen.Close()
	written := make(chan string, 1)
	go func() {
		b, _ := io.ReadAll(terminal) // EIO when the process has exited
		written <- string(b)
	}()
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	const step = 5 * time.Millisecond
	for held := time.Duration(0); ; {
		select {
		case err := <-ended:
			text := <-written
			if err != nil {
				t.Fatalf("%q: %v\n%s", args, err, text)
			}
			return bytes, text
		case <-time.After(step):
			now, _ := testkit.Memory(cmd.Process.Pid, "VmHWM") // 0 once it has ended
			bytes = max(bytes, now)
			if _, err := os.Stat(writes); err != nil || held >= 500*time.Millisecond {
				continue
			}
			_ = cmd.Process.Signal(unix.SIGSTOP) // fails when it has ended
			time.Sleep(4 * step)
			_ = cmd.Process.Signal(unix.SIGCONT)
			held += 4 * step
		}
	}
}

// What is mapped counts, too; so a snapshot that is read whole at some point
// takes more than its size.
func TestRestoreOfAMillionKeysFitsIn512MiB(t *testing.T) {
	testkit.Long(t)
	t.Parallel() // only the process's own memory counts
	const keys, limit = 1_000_000, 512 << 20
	file := bigSnapshot(t, keys, 120)
	info := testkit.Value(os.Stat(file))(t)
	dir := filepath.Join(t.TempDir(), "data")
	began := time.Now()
	got, shown := peak(t, oracle.Kvd(t), filepath.Join(dir, "member.restoring/snap/db"), "snapshot", "restore", file, "--data-dir", dir)
	t.Logf("%d MiB restored within %d MiB, in %v", info.Size()>>20, got>>20, time.Since(began))
	if got == 0 || got > min(limit, info.Size()) {
		t.Errorf("%d MiB were resident", got>>20)
	}
	if !strings.Contains(shown, "\r\x1b[Kcopying the database  [=") || !strings.Contains(shown, "%") {
		t.Errorf("no progress on the terminal: %q", shown)
	}
	var s snapshotStatus
	status := runTool(t, oracle.Kvd(t), "snapshot", "status", filepath.Join(dir, "member/snap/db"))
	if _, err := fmt.Sscanf(status.out, "%x, %d, %d,", &s.Hash, &s.Revision, &s.TotalKey); err != nil {
		t.Fatalf("%v\n%s%s", err, status.out, status.errs)
	}
	earliest, latest := bootstrap.NextRevision(keys+1, began), bootstrap.NextRevision(keys+1, time.Now())
	if s.Revision < earliest || s.Revision > latest || s.TotalKey != keys+1 {
		t.Errorf("restored %+v; want %d keys, and a revision between %d and %d", s, keys+1, earliest, latest)
	}
}
