package daemon

import (
	"context"
	"fmt"
	"io"
	"os"
	"strconv"
	"sync"

	"kvd/internal/base/clock"
	"kvd/internal/base/prose"
	"kvd/internal/daemon/memlimit"
)

// The protocol between a member and its child process. Both run the same binary, so this is not a
// public interface.
const (
	// allowanceVariable is the environment variable that holds the child's memory allowance, in bytes.
	// The name does not start with KVD_, so that kvd does not parse it as an option.
	allowanceVariable = "_KVD_CHILD_MEMORY_BYTES"
	// ExitBackupBroken is the exit status of a child that found the backup to be broken. Any other
	// failure means that the backup could not be checked.
	ExitBackupBroken = 80
	// exitNoMemory is the exit status of a child that exceeded its allowance.
	exitNoMemory = 81
)

// childEnvironment returns the environment variables that limit a child to an allowance. GOMEMLIMIT
// is set below the allowance, so that only live memory, not garbage, can make the child exceed it.
func childEnvironment(allowance int64) []string {
	return []string{fmt.Sprintf("%s=%d", allowanceVariable, allowance), fmt.Sprintf("GOMEMLIMIT=%d", allowance/8*7)}
}

// IsChild reports whether a member started this process.
func IsChild() bool { return os.Getenv(allowanceVariable) != "" }

// GuardChild makes this process the OOM killer's first choice. If the process exceeds its allowance
// before stop is called, GuardChild writes a message to errs and exits. It does nothing unless a
// member started the process.
//
// The process exits without cleaning up, because loading an index cannot be canceled. The member
// removes the child's files.
func GuardChild(errs io.Writer) (stop func()) {
	allowance, err := strconv.ParseInt(os.Getenv(allowanceVariable), 10, 64)
	if err != nil {
		return func() {}
	}
	// The child inherits the member's score, which systemd has lowered. Raising it requires no
	// privilege and no system call that the unit filters. If /proc is missing, the other safeguards
	// still apply.
	_ = os.WriteFile("/proc/self/oom_score_adj", []byte("1000"), 0)
	ctx, cancel := context.WithCancel(context.Background())
	var watching sync.WaitGroup
	watching.Go(func() {
		for range clock.NowAndEvery(ctx, memlimit.PollInterval) {
			if memlimit.RuntimeUsage() > allowance {
				fmt.Fprintf(errs, "Error: the child process needs more than the %s that the member can spare\n", prose.Bytes(allowance))
				os.Exit(exitNoMemory)
			}
		}
	})
	return func() {
		cancel()
		watching.Wait()
	}
}
