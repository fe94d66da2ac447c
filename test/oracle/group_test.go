package oracle

import (
	"os"
	"os/exec"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

func TestChildProcessesExitWithTheirMember(t *testing.T) {
	read, write, err := os.Pipe()
	testkit.Must(t, err)
	defer read.Close()
	cmd := exec.Command("sh", "-c", "sleep 0.3 & exit")
	cmd.Stdout = write // open for as long as the child runs
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	testkit.Must(t, cmd.Run())
	testkit.Must(t, write.Close())
	awaitChildren(cmd.Process.Pid)
	raw := testkit.Value(read.SyscallConn())(t)
	err = raw.Read(func(fd uintptr) bool {
		n, err := syscall.Read(int(fd), make([]byte, 1))
		if n != 0 || err != nil {
			t.Errorf("the child still has its files: %d, %v", n, err)
		}
		return true
	})
	testkit.Must(t, err)
}
