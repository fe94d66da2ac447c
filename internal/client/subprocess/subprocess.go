// Package subprocess runs kvctl's child processes: the user's command for a lock or a watch event, an
// editor, and the kvd binary. It defines the environment variables and the signals that each receives.
package subprocess

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"syscall"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Runner holds the environment and the standard streams that child processes inherit.
type Runner struct {
	Environ   []string
	In        io.Reader
	Out, Errs io.Writer
}

// RunForEvents runs a command once for each event of a watch response, and stops at the first
// failure. The command receives the event in environment variables, and gets no standard input.
func (r Runner) RunForEvents(command []string, resp clientv3.WatchResponse) error {
	for _, e := range resp.Events {
		cmd := exec.Command(command[0], command[1:]...) // no context: a started command runs to completion
		cmd.Env = append([]string{}, r.Environ...)
		for _, prefix := range []string{"ETCD_WATCH_", "KVD_WATCH_"} {
			cmd.Env = append(cmd.Env,
				fmt.Sprintf("%sREVISION=%d", prefix, resp.Header.GetRevision()),
				fmt.Sprintf("%sEVENT_TYPE=%q", prefix, e.GetType()),
				fmt.Sprintf("%sKEY=%q", prefix, e.GetKv().GetKey()),
				fmt.Sprintf("%sVALUE=%q", prefix, e.GetKv().GetValue()),
			)
		}
		cmd.Stdout = r.Out
		cmd.Stderr = r.Errs
		if err := cmd.Run(); err != nil {
			return err
		}
	}
	return nil
}

// RunEditor runs an editor on a file. It uses the shell, because editor may contain arguments.
func (r Runner) RunEditor(editor, file string) error {
	cmd := exec.Command("/bin/sh", "-c", editor+` "$@"`, "sh", file)
	cmd.Env = r.Environ
	cmd.Stdin = r.In
	cmd.Stdout = r.Out
	cmd.Stderr = r.Errs
	// The terminal sends these signals to the editor too. kvctl ignores them, because it must
	// outlive the editor to delete the file.
	ignored := make(chan os.Signal, 1)
	signal.Notify(ignored, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGHUP)
	defer signal.Stop(ignored)
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("the editor %q failed: %w", editor, err)
	}
	return nil
}

// FindKvd returns the path of the kvd binary. It looks in kvctl's own directory first and then in
// PATH.
func FindKvd() (string, error) { return find("kvd") }

// FindKvdOrEtcdutl is like FindKvd, but falls back to etcdutl, for a host that has copied only etcd's
// tools out of the image.
func FindKvdOrEtcdutl() (string, error) {
	kvd, noKvd := FindKvd()
	if noKvd == nil {
		return kvd, nil
	}
	if etcdutl, err := find("etcdutl"); err == nil {
		// An etcdutl that only wraps etcdctl would start this program again, without end.
		version, _ := exec.Command(etcdutl, "version").Output()
		if bytes.HasPrefix(version, []byte("etcdutl version")) {
			return etcdutl, nil
		}
	}
	return "", noKvd
}

func find(program string) (string, error) {
	if self, err := os.Executable(); err == nil {
		beside := filepath.Join(filepath.Dir(self), program)
		if _, err := exec.LookPath(beside); err == nil {
			return beside, nil
		}
	}
	return exec.LookPath(program)
}

// RunKvd runs the kvd binary at path. When ctx is canceled or this process is killed, kvd receives
// SIGTERM and removes its partial output.
func (r Runner) RunKvd(ctx context.Context, path string, args ...string) error {
	runtime.LockOSThread() // Pdeathsig fires when the thread that started the child exits.
	defer runtime.UnlockOSThread()
	cmd := exec.CommandContext(ctx, path, args...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.Env = r.Environ
	cmd.Stdin = r.In
	cmd.Stdout = r.Out
	cmd.Stderr = r.Errs
	return cmd.Run()
}

// RunUnderLock runs a command, and passes it the key and revision of a lock. The command gets no
// standard input.
//
// When held is canceled, RunUnderLock stops the command and its descendants. If this process is
// killed, the command receives SIGTERM. The terminal delivers Ctrl-C to the command directly. SIGTERM
// reaches only kvctl, so RunUnderLock forwards it. If the command then exits before its descendants, they are
// terminated and awaited too.
func (r Runner) RunUnderLock(held context.Context, command []string, key string, rev int64) error {
	runtime.LockOSThread() // Pdeathsig fires when the thread that started the child exits.
	defer runtime.UnlockOSThread()
	cmd := exec.CommandContext(held, command[0], command[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	cmd.Cancel = func() error { treeOf(cmd.Process).stop(stopGrace); return nil } // Wait also waits for this call.
	cmd.Env = lockEnviron(r.Environ, key, rev)
	cmd.Stdout = r.Out
	cmd.Stderr = r.Errs
	terminated := make(chan os.Signal, 1)
	signal.Notify(terminated, syscall.SIGTERM)
	defer signal.Stop(terminated)
	if err := cmd.Start(); err != nil {
		return err
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	var tree processTree // as of the last SIGTERM
	for {
		select {
		case err := <-ended:
			if tree.root != nil {
				terminateOrphans(held, tree)
			}
			return err
		case <-terminated:
			tree = treeOf(cmd.Process)
			_ = cmd.Process.Signal(syscall.SIGTERM) // fails if the command has already exited
		}
	}
}

// terminateOrphans sends SIGTERM to what remains of a tree, and waits for it. The wait has a limit only after another
// SIGTERM, or once the lock is lost.
func terminateOrphans(held context.Context, tree processTree) {
	patient, stop := signal.NotifyContext(held, syscall.SIGTERM)
	defer stop()
	tree.running.update(readProcesses())
	tree.signal(syscall.SIGTERM)
	tree.await(patient)
	tree.stop(stopGrace)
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
