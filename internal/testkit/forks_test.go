package testkit

import (
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
)

// forkContinually starts one process after another until the test ends, as parallel tests do.
func forkContinually(t *testing.T) {
	t.Helper()
	var forking sync.WaitGroup
	t.Cleanup(forking.Wait)
	for range 4 {
		forking.Go(func() {
			for t.Context().Err() == nil {
				if err := exec.Command("true").Run(); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
}

func TestNoChildKeepsALockThatWasTakenWithoutForks(t *testing.T) {
	path := filepath.Join(t.TempDir(), "lock")
	forkContinually(t)
	for range 2000 {
		WithoutForks(func() {
			file := Value(os.Create(path))(t)
			defer file.Close()
			Must(t, syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB))
		})
	}
}

func TestAWrittenProgramRunsWhileOtherTestsFork(t *testing.T) {
	forkContinually(t)
	for range 100 {
		path := filepath.Join(t.TempDir(), "program")
		WriteProgram(t, path, "#!/bin/sh\n")
		Output(t, path)
	}
}
