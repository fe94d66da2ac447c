package compat

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// background is a kvctl process that runs beside the test.
type background struct {
	t      *testing.T
	cmd    *exec.Cmd
	output testkit.Log
	exited chan struct{}
}

func (s keysShell) start(arguments string) *background {
	s.t.Helper()
	b := &background{t: s.t, cmd: s.command(`exec "$KVCTL" ` + arguments), exited: make(chan struct{})}
	b.cmd.Stdout, b.cmd.Stderr = &b.output, &b.output
	b.cmd.WaitDelay = time.Minute
	testkit.Must(s.t, b.cmd.Start())
	go func() {
		defer close(b.exited)
		_ = b.cmd.Wait() // wantExit checks the exit code.
	}()
	s.t.Cleanup(func() { <-b.exited })
	return b
}

func (b *background) await(text string) {
	b.t.Helper()
	testkit.Retry(b.t, "kvctl prints "+text, func(context.Context) error {
		if !strings.Contains(b.output.String(), text) {
			return fmt.Errorf("the output is %q", b.output.String())
		}
		return nil
	})
}

// wantExit waits until kvctl, and every process that shares its output, has exited.
func (b *background) wantExit(code int, texts ...string) {
	b.t.Helper()
	testkit.Receive(b.t, "the exit of kvctl", b.exited)
	if got := b.cmd.ProcessState.ExitCode(); got != code {
		b.t.Errorf("exit code %d, want %d:\n%s", got, code, &b.output)
	}
	testkit.Contains(b.t, b.output.String(), texts...)
}

// job runs until it is terminated, which it reports, or until the test removes its directory.
const job = `trap 'echo job terminated; exit' TERM; echo job started; while [ -e job.sh ]; do sleep 0.1; done`

func newJobShell(t *testing.T) keysShell {
	t.Helper()
	s := newKeysShell(t, oracle.UnderTest(t), oracle.Options{})
	testkit.Must(t, os.WriteFile(filepath.Join(s.dir, "job.sh"), []byte(job), 0o600))
	return s
}

// The shell exits at once, and its program takes a while to clean up.
func TestTerminatedKvctlHoldsItsLockUntilTheScriptsProgramExits(t *testing.T) {
	t.Parallel()
	s := newJobShell(t)
	const program = `trap 'sleep 1; "$KVCTL" get job/ --prefix --keys-only >>log; echo ended >>log; exit' TERM
echo started >>log; while [ -e program.sh ]; do sleep 0.1; done`
	testkit.Must(t, os.WriteFile(filepath.Join(s.dir, "program.sh"), []byte(program), 0o600))
	holder := s.start(`lock job -- sh -c 'exec >/dev/null 2>&1; sh program.sh; true'`)
	log := func() string {
		text, _ := os.ReadFile(filepath.Join(s.dir, "log"))
		return string(text)
	}
	testkit.Eventually(t, "the program runs", func() bool { return log() != "" })
	testkit.Must(t, holder.cmd.Process.Signal(syscall.SIGTERM))
	testkit.Receive(t, "the exit of kvctl", holder.exited)
	testkit.Contains(t, log(), "job/", "ended")
}

func TestKvctlStopsACommandThatLosesItsLock(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		ttl  string
		lose func(keysShell)
	}{
		"unreachable cluster": {"5", func(s keysShell) { s.member.Kill() }},
		"deleted key":         {"600", func(s keysShell) { mustDelete(s.t, s.member.Client(), "l/", clientv3.WithPrefix()) }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newJobShell(t)
			holder := s.start(`lock l --ttl=` + c.ttl + ` -- sh -c 'sh job.sh; echo next step'`)
			holder.await("job started")
			c.lose(s)
			holder.wantExit(1, "job terminated", "the lock was lost")
			if strings.Contains(holder.output.String(), "next step") {
				t.Errorf("the script continued:\n%s", &holder.output)
			}
		})
	}
}

func TestKvctlFailsIfTheLockIsGoneWhenItsCommandEnds(t *testing.T) {
	t.Parallel()
	s := newJobShell(t)
	s.want(`kvctl lock l -- sh -c 'exec "$KVCTL" del "$KVD_LOCK_KEY"'`, 1, "the lock was lost")
}

func TestACommandDoesNotOutliveAKilledLockHolder(t *testing.T) {
	t.Parallel()
	holder := newJobShell(t).start(`lock l sh job.sh`)
	holder.await("job started")
	testkit.Must(t, holder.cmd.Process.Kill())
	holder.wantExit(-1, "job terminated")
}

func TestKvctlHoldersFailWhenTheirKeyIsDeleted(t *testing.T) {
	t.Parallel()
	s := newJobShell(t)
	for _, arguments := range []string{"lock l --ttl=600", "elect l me"} {
		holder := s.start(arguments)
		holder.await("l/")
		mustDelete(t, s.member.Client(), "l/", clientv3.WithPrefix())
		holder.wantExit(1, "session expired")
	}
}
