package robust

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A volume is an ext4 file system that loses its unsynced writes in a power cut. Its image is in
// memory, so a sync does not wait for the machine's disk.
type volume struct {
	t      *testing.T
	dir    string // the mount point
	images string // the directory of the image
	cuts   int
}

// newVolume skips the test unless it can mount a loop device.
func newVolume(t *testing.T) *volume {
	t.Helper()
	testkit.RequireRoot(t)
	testkit.Need(t, "e2fsprogs, mount", "mkfs.ext4", "mount")
	v := &volume{t: t, dir: t.TempDir(), images: t.TempDir()}
	testkit.Must(t, unix.Mount("tmpfs", v.images, "tmpfs", 0, "mode=0700"))
	t.Cleanup(func() { testkit.Must(t, unix.Unmount(v.images, unix.MNT_DETACH)) })
	testkit.Output(t, "mkfs.ext4", "-q", "-F", "-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1", v.image(), "1g")
	if out, err := v.mount(); err != nil {
		t.Skipf("loop devices cannot be mounted here: %v: %s", err, out)
	}
	t.Cleanup(func() { testkit.Must(t, unmount(v.dir)) })
	return v
}

func (v *volume) image() string { return filepath.Join(v.images, fmt.Sprint(v.cuts)) }

func (v *volume) mount() (output []byte, err error) {
	return exec.Command("mount", "-o", "loop,discard,noinit_itable", v.image(), v.dir).CombinedOutput()
}

// sync makes the test's own changes to the volume durable.
func (v *volume) sync() {
	v.t.Helper()
	root := testkit.Value(os.Open(v.dir))(v.t)
	defer root.Close()
	testkit.Must(v.t, unix.Syncfs(int(root.Fd())))
}

// cutPower drops the unsynced writes, and mounts the volume again. The processes that use the volume
// must have been killed.
func (v *volume) cutPower() {
	v.t.Helper()
	const (
		shutdown   = 0x8004587d // EXT4_IOC_SHUTDOWN
		noLogFlush = 2          // EXT4_GOING_FLAGS_NOLOGFLUSH
	)
	root := testkit.Value(os.Open(v.dir))(v.t)
	err := unix.IoctlSetPointerInt(int(root.Fd()), shutdown, noLogFlush)
	root.Close()
	testkit.Must(v.t, err)
	testkit.Must(v.t, unmount(v.dir))

	// A mount namespace that another test has created meanwhile keeps the old file system alive, and
	// mounting the same image would return that file system.
	old := v.image()
	v.cuts++
	testkit.Output(v.t, "cp", "--sparse=always", old, v.image())
	testkit.Must(v.t, os.Remove(old))
	if out, err := v.mount(); err != nil {
		v.t.Fatalf("mount after a power cut: %v: %s", err, out)
	}
}

func TestPowerCutDropsOnlyUnsyncedWrites(t *testing.T) {
	t.Parallel()
	v := newVolume(t)
	path := filepath.Join(v.dir, "file")
	file := testkit.Value(os.Create(path))(t)
	testkit.Value(file.WriteString("synced"))(t)
	v.sync()
	testkit.Value(file.WriteString(", and not synced"))(t)
	file.Close()
	v.cutPower()
	if got := testkit.Read(t, path); got != "synced" {
		t.Errorf("the file contains %q after the power cut", got)
	}
}

func TestClusterSurvivesPowerCuts(t *testing.T) {
	t.Parallel()
	volumes := []*volume{newVolume(t), newVolume(t), newVolume(t)}
	c := newCluster(t, oracle.ClusterOptions{
		Size: len(volumes), Args: []string{"--snapshot-count=30", "--snapshot-catchup-entries=16"},
		Member: func(i int, o *oracle.Options) { o.DataDir = filepath.Join(volumes[i].dir, "data") },
	})
	l := c.load()
	reboot := func(hosts ...int) {
		c.Kill(hosts...)
		for _, i := range hosts {
			volumes[i].cutPower()
		}
		for _, i := range hosts {
			c.Launch(i)
		}
		l.waitWrites(0, 1, 2)
	}
	l.waitWrites(0, 1, 2)
	for range rounds(t) {
		reboot(c.Perm(3)...)
		reboot(c.AgreedLeader())
		reboot(c.Perm(3)...)
	}
	l.finish()
}
