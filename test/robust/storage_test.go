package robust

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A disk is a file system of a member's own that can be broken.
type disk struct {
	dir    string
	smash  func() // from now on writes of new blocks fail
	repair func() // undoes the fault; no process has files open
	says   []string
}

// A member whose disk fails must exit, because it cannot know what is durable. The others continue, whichever
// member was the leader, and the member returns when its disk does.
func TestClusterSurvivesTheDiskFailureOfOneMember(t *testing.T) {
	t.Parallel()
	for name, make := range map[string]func(t *testing.T) disk{
		"it is full":    fullDisk,
		"a fsync fails": failingDisk,
	} {
		for _, leads := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, leader %t", name, leads), func(t *testing.T) {
				testkit.LongIf(t, leads == (name == "it is full"))
				t.Parallel()
				d := make(t)
				c := newCluster(t, oracle.ClusterOptions{Size: 3, Member: func(i int, o *oracle.Options) {
					if i == 0 {
						o.DataDir = filepath.Join(d.dir, "data")
					}
				}})
				l := c.load()
				l.waitWrites(0, 1, 2)
				if leads {
					c.lead(0)
				} else {
					c.lead(1)
				}
				d.smash()
				c.waitFailure(0, d.says)
				l.waitWrites(1, 2)
				d.repair()
				c.Launch(0)
				l.waitWrites(0, 1, 2)
				l.finish()
			})
		}
	}
}

// waitFailure waits until a member exits, which it must do with a failure status and an explanation.
func (c *cluster) waitFailure(i int, says []string) {
	c.t.Helper()
	m := c.Members[i]
	m.WantFailure(c.t, oracle.AnyStatus)
	c.Kill(i)
	c.t.Logf("member %d: %.1000s", i, lastLines(m.Log(), 2))
	if !slices.ContainsFunc(says, func(word string) bool { return strings.Contains(m.Log(), word) }) {
		c.t.Errorf("the log of member %d says none of %q", i, says)
	}
	if c.bin.Name == "kvd" {
		checkNoPanic(c.t, m)
	}
}

// fullDisk is one on which no byte is left.
func fullDisk(t *testing.T) disk {
	dir, _ := smallDisk(t, "200m")
	ballast := filepath.Join(dir, "ballast")
	return disk{
		dir:   dir,
		smash: func() { fillDisk(t, ballast) },
		repair: func() {
			testkit.Must(t, os.Remove(ballast))
		},
		says: []string{syscall.ENOSPC.Error()},
	}
}

// failingDisk is one whose fsync fails, as a broken device makes it: an ext4
// on a loop device, whose image cannot get the blocks that it needs. Writes go
// to the page cache as ever, and the error comes when they are to be kept.
func failingDisk(t *testing.T) disk {
	dir, image := loopDisk(t)
	ballast := filepath.Join(filepath.Dir(image), "ballast")
	return disk{
		dir:   dir,
		smash: func() { fillDisk(t, ballast) },
		repair: func() {
			testkit.Must(t, errors.Join(os.Remove(ballast), unmount(dir)))
			if out, err := exec.Command("e2fsck", "-fy", image).CombinedOutput(); err != nil {
				t.Logf("%v: %s", err, out) // it says 1 when it had to repair something
			}
			testkit.Output(t, "mount", "-o", "loop", image, dir)
		},
		says: []string{syscall.EIO.Error(), syscall.EROFS.Error(), syscall.ENOSPC.Error()}, // as the kernel passes it on
	}
}

// A leader whose disk does not answer any more gives way to one whose disk
// does, and follows when its own is back. The file system is frozen: what is
// written to it waits.
func TestLeaderWhoseDiskStallsStepsDown(t *testing.T) {
	t.Parallel()
	dir, _ := loopDisk(t)
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Member: func(i int, o *oracle.Options) {
		if i == 0 {
			o.DataDir = filepath.Join(dir, "data")
		}
	}})
	l := c.load()
	for range rounds(t) {
		l.waitWrites(0, 1, 2)
		c.lead(0)
		thaw := freezeFileSystem(t, dir)
		l.waitWrites(1, 2)
		c.AgreedLeader(1, 2)
		l.runFor(2 * election)
		thaw()
	}
	l.waitWrites(0, 1, 2)
	l.finish()
}

// A leader with a hung disk falls silent, as in etcd. The followers elect a new leader if they are a quorum.
func TestHungLeaderThatReachesOneFollower(t *testing.T) {
	t.Parallel()
	const leader, near, far = 0, 1, 2
	kill := func(c *cluster) { c.Kill(far) }
	cutOff := func(c *cluster) { c.Net.Cut([2]int{leader, far}, [2]int{far, leader}) }
	for name, test := range map[string]struct {
		bin          oracle.Binary
		loseFollower func(*cluster)
		serves       bool
	}{
		"kvd, follower killed":   {oracle.Kvd(t), kill, false},
		"etcd, follower killed":  {oracle.Etcd(t), kill, false},
		"kvd, follower cut off":  {oracle.Kvd(t), cutOff, true},
		"etcd, follower cut off": {oracle.Etcd(t), cutOff, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir, _ := loopDisk(t)
			onLoopDisk := func(i int, o *oracle.Options) {
				if i == leader {
					o.DataDir = filepath.Join(dir, "data")
				}
			}
			c := newClusterOf(t, test.bin, oracle.ClusterOptions{Size: 3, Net: oracle.NewNetworkOf(t, 3), Member: onLoopDisk})
			c.lead(leader)
			kv := pb.NewKVClient(c.Dial(near))
			write := func(ctx context.Context) error { return errOf(kv.Put(ctx, &pb.PutRequest{Key: []byte("k")})) }
			read := func(ctx context.Context) error { return errOf(kv.Range(ctx, &pb.RangeRequest{Key: []byte("k")})) }
			check := func(what string, request func(context.Context) error, isServed bool) {
				if isServed {
					testkit.Retry(t, what+" succeeds", request)
				} else if testkit.RetryFor(6*election, request) == nil {
					t.Fatalf("%s has succeeded", what)
				}
			}

			test.loseFollower(c)
			thaw := freezeFileSystem(t, dir)
			check("a write", write, test.serves)
			if !test.serves {
				testkit.Eventually(t, "the follower has no leader", func() bool {
					return testkit.Value(c.Status(t.Context(), near))(t).Leader == 0
				})
			}
			check("a linearizable read", read, test.serves)
			thaw()
			check("a write after the disk has recovered", write, true)
		})
	}
}

// loopDisk mounts an ext4 whose image lies in a small file system of its own.
func loopDisk(t *testing.T) (dir, image string) {
	t.Helper()
	testkit.Need(t, "e2fsprogs, mount", "mkfs.ext4", "e2fsck", "mount")
	below, _ := smallDisk(t, "100m")
	dir, image = t.TempDir(), filepath.Join(below, "image")
	testkit.Must(t, os.WriteFile(image, nil, 0o600))
	testkit.Must(t, os.Truncate(image, 512<<20))
	testkit.Output(t, "mkfs.ext4", "-q", "-F", "-E", "nodiscard,lazy_itable_init=1", image)
	if out, err := exec.Command("mount", "-o", "loop", image, dir).CombinedOutput(); err != nil {
		t.Skipf("loop devices cannot be mounted here: %v: %s", err, out)
	}
	t.Cleanup(func() { testkit.Must(t, unmount(dir)) })
	return dir, image
}

// fillDisk writes a file until the file system is full.
func fillDisk(t *testing.T, path string) {
	t.Helper()
	f := testkit.Value(os.Create(path))(t)
	defer f.Close()
	for size := 1 << 20; size >= 512; { // to the last byte
		_, err := f.Write(make([]byte, size))
		if errors.Is(err, syscall.ENOSPC) {
			size /= 2
		} else if err != nil {
			t.Fatal(err)
		}
	}
}
