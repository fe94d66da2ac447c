package subprocess

import (
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"syscall"
)

// LockHolder is a running command for which kvctl holds a lock.
type LockHolder struct{ cmd *exec.Cmd }

// StartUnderLock starts a command, and passes it the key and revision of a lock. The command gets no
// standard input. The caller must call Wait.
func (r Runner) StartUnderLock(command []string, key string, rev int64) (LockHolder, error) {
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Env = lockEnviron(r.Environ, key, rev)
	cmd.Stdout = r.Out
	cmd.Stderr = r.Errs
	return LockHolder{cmd}, cmd.Start()
}

// Wait waits until the command exits. If the lost channel is closed in the meantime, Wait calls
// onLost once. The terminal delivers Ctrl-C to the command directly. SIGTERM reaches only kvctl, so
// Wait forwards it.
func (h LockHolder) Wait(lost <-chan struct{}, onLost func()) error {
	ended := make(chan error, 1)
	go func() { ended <- h.cmd.Wait() }()
	terminated := make(chan os.Signal, 1)
	signal.Notify(terminated, syscall.SIGTERM)
	defer signal.Stop(terminated)
	for {
		select {
		case err := <-ended:
			return err
		case <-terminated:
			_ = h.cmd.Process.Signal(syscall.SIGTERM) // fails if the command has already exited
		case <-lost:
			lost = nil
			onLost()
		}
	}
}

// lockEnviron returns the environment for a command that runs under a lock. The variables are
// appended, so they override those of an enclosing "kvctl lock".
func lockEnviron(environ []string, key string, rev int64) []string {
	all := slices.Clone(environ)
	for _, prefix := range []string{"ETCD_LOCK_", "KVD_LOCK_"} {
		all = append(all, prefix+"KEY="+key, fmt.Sprintf("%sREV=%d", prefix, rev))
	}
	return all
}
