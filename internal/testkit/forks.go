package testkit

import (
	"os"
	"syscall"
	"testing"
)

// WithoutForks calls f, and keeps other tests from starting a process until it returns. A new
// process has a copy of every open file until it calls exec, so it could keep a lock or a port
// after f has closed it. f must not start a process or call WithoutForks.
func WithoutForks(f func()) {
	// When Go first handles a process, it forks without ForkLock to see whether pidfds work.
	if self, err := os.FindProcess(os.Getpid()); err == nil {
		_ = self.Release()
	}
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	f()
}

// WriteProgram writes a script that can be executed at once. Linux refuses to execute a file while
// any process has it open for writing.
func WriteProgram(t testing.TB, path, text string) {
	t.Helper()
	WithoutForks(func() { Must(t, os.WriteFile(path, []byte(text), 0o755)) })
}
