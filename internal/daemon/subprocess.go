package daemon

import (
	"bytes"
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
)

// RunSelf runs a command of this program in a child process, so that its memory is not the member's, and
// returns its standard output. The child dies with the member. scratch is its TMPDIR, which exists only meanwhile.
func RunSelf(ctx context.Context, scratch string, args ...string) ([]byte, error) {
	if err := errors.Join(os.RemoveAll(scratch), os.MkdirAll(scratch, 0o700)); err != nil { // the last child may have been killed
		return nil, err
	}
	defer os.RemoveAll(scratch) //nolint:errcheck // the next call does it
	runtime.LockOSThread()      // Pdeathsig fires when the thread that started the child ends
	defer runtime.UnlockOSThread()
	cmd := exec.CommandContext(ctx, "/proc/self/exe", args...) // the running binary, even after an upgrade
	cmd.Args[0], cmd.Env = filepath.Base(os.Args[0]), append(os.Environ(), "TMPDIR="+scratch)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	output, err := cmd.Output()
	message := stderr.String()
	if _, rest, ok := strings.Cut(message, "Error: "); ok {
		message = rest
	}
	if message = strings.TrimSpace(message); err != nil && ctx.Err() == nil && message != "" {
		err = errors.New(message)
	}
	return output, err
}
