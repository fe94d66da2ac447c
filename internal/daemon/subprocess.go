package daemon

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/base/prose"
	"kvd/internal/limit/memlimit"
)

const (
	// childBaseBytes is the minimum memory that a child needs in addition to its index.
	childBaseBytes = 16 << 20
	// unknownAllowance is a child's memory allowance if neither a cgroup nor the host reports the
	// available memory.
	unknownAllowance = 1 << 50
	// maxGrowthPerMillisecond is the assumed maximum allocation rate of the member and a child
	// together, in bytes.
	maxGrowthPerMillisecond = 2 << 20
	// outputFraction limits a child's output to its allowance divided by this value, because the
	// member must hold and decode that output.
	outputFraction = 8
	// pipeTimeout limits the wait for a pipe that a child's own subprocess, such as a
	// credential_process, keeps open.
	pipeTimeout = 5 * time.Second
)

var (
	errNoMemory  = errors.New("not enough memory")
	errChildBusy = errors.New("this member is verifying its backup, or reading it for another request")
)

// childRunner runs the commands of this binary that build a copy of the database: backup
// verification, restore preview and a key's history. They run in a child process, so that their
// failure cannot take down the member.
//
// The child shares the member's cgroup, and Kubernetes kills the whole container after a single OOM
// kill. A separate cgroup for the child would require privileges, and RLIMIT_AS would count the
// memory-mapped database. Four safeguards keep the child away from the limit instead:
//
//  1. The child starts only if its estimated memory fits in addition to the member's reserve.
//  2. The child gets the spare memory as its allowance, and exits if it exceeds that. See
//     GuardChild.
//  3. The member kills the child when half of the reserve is used up, whichever process has grown.
//     The child cannot do this itself, because it may be waiting for a CPU.
//  4. If memory runs out even sooner, the OOM killer picks the child first.
//
// Only one child runs at a time. All methods are safe for concurrent use.
type childRunner struct {
	slot       chan struct{} // holds a value while a child runs
	home       string        // the member's directory, which holds the scratch directories
	pools      func() []memlimit.MemoryPool
	indexBytes func() int64 // returns the size of the member's index
	fileBytes  func() int64 // returns the size of the member's database
}

// childError describes the failure of a child process.
type childError struct {
	status  int // -1 if a signal killed it
	message string
}

func (e *childError) Error() string { return e.message }

// run waits until no other child is running, runs a command and returns its standard output. name
// is the name of the child's scratch directory, which is its TMPDIR and exists only while the child
// runs.
func (r *childRunner) run(ctx context.Context, name string, args ...string) ([]byte, error) {
	select {
	case r.slot <- struct{}{}:
		defer func() { <-r.slot }()
		return r.runLocked(ctx, name, nil, args)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// tryRun is like run, but returns errChildBusy instead of waiting. input may be nil.
func (r *childRunner) tryRun(ctx context.Context, name string, input io.Reader, args ...string) ([]byte, error) {
	select {
	case r.slot <- struct{}{}:
		defer func() { <-r.slot }()
		return r.runLocked(ctx, name, input, args)
	default:
		return nil, errChildBusy
	}
}

func (r *childRunner) runLocked(ctx context.Context, name string, input io.Reader, args []string) ([]byte, error) {
	scratch := filepath.Join(r.home, "kvd", name)
	// A killed member may have left the directory behind.
	if err := errors.Join(os.RemoveAll(scratch), os.MkdirAll(scratch, 0o700)); err != nil {
		return nil, err
	}
	defer os.RemoveAll(scratch) //nolint:errcheck // the next call does it
	if err := checkFreeSpace(r.home, r.fileBytes()*5/4, automaticCopyReserve); err != nil {
		return nil, err
	}
	pools := r.pools()
	if len(pools) == 0 {
		return runSelf(ctx, scratch, unknownAllowance, input, args)
	}
	allowance, err := childAllowance(pools, r.indexBytes()+childBaseBytes)
	if err != nil {
		return nil, err
	}
	ctx, kill := context.WithCancelCause(ctx)
	var watching sync.WaitGroup
	defer watching.Wait()
	defer kill(nil)
	watching.Go(func() { kill(watchHeadroom(ctx, pools)) })
	return runSelf(ctx, scratch, allowance, input, args)
}

// childAllowance returns how much memory a child may use, or errNoMemory if that is less than it needs.
func childAllowance(pools []memlimit.MemoryPool, needed int64) (int64, error) {
	h := memlimit.MeasureHeadroom(pools)
	if h.Spare() < 2*needed { // The estimate is a lower bound, so free as much memory as possible.
		debug.FreeOSMemory()
		h = memlimit.MeasureHeadroom(pools)
	}
	if h.Spare() < needed {
		return 0, fmt.Errorf("%w: about %s are needed and %s are reserved for the member, but only %s of %s (%s) are free",
			errNoMemory, prose.Bytes(needed), prose.Bytes(h.Reserve()), prose.Bytes(h.Free), prose.Bytes(h.Size), h.From)
	}
	return h.Spare(), nil
}

// watchHeadroom returns errNoMemory once half of the member's reserve is in use. If ctx is canceled
// first, it returns ctx's error. It measures more often as the headroom shrinks.
func watchHeadroom(ctx context.Context, pools []memlimit.MemoryPool) error {
	for {
		h := memlimit.MeasureHeadroom(pools)
		margin := h.Free - h.Reserve()/2
		if margin < 0 {
			return fmt.Errorf("%w: the child process was stopped because only %s of %s (%s) were still free",
				errNoMemory, prose.Bytes(h.Free), prose.Bytes(h.Size), h.From)
		}
		pause := time.Duration(margin/maxGrowthPerMillisecond) * time.Millisecond
		if err := clock.Sleep(ctx, min(max(pause, memlimit.PollInterval), time.Second)); err != nil {
			return err
		}
	}
}

// runSelf runs a command of this binary in a child process that dies with the member. If ctx is
// canceled, it kills the child and returns the cause.
func runSelf(ctx context.Context, scratch string, allowance int64, input io.Reader, args []string) ([]byte, error) {
	ctx, kill := context.WithCancelCause(ctx)
	defer kill(nil)
	runtime.LockOSThread() // Pdeathsig fires when the thread that started the child exits.
	defer runtime.UnlockOSThread()
	cmd := exec.CommandContext(ctx, "/proc/self/exe", args...) // the running binary, even after an upgrade
	cmd.Args[0] = filepath.Base(os.Args[0])
	cmd.Env = slices.Concat(os.Environ(), []string{"TMPDIR=" + scratch}, childEnvironment(allowance))
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.WaitDelay = pipeTimeout
	stdout := &boundedBuffer{limit: allowance / outputFraction, overflow: kill}
	stderr := &boundedBuffer{limit: allowance / outputFraction, overflow: kill}
	cmd.Stdin = input
	cmd.Stdout = stdout
	cmd.Stderr = stderr
	err := cmd.Run()
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return nil, explainExit(exit, stderr.buffer.String())
	}
	if err != nil && !errors.Is(err, exec.ErrWaitDelay) {
		return nil, fmt.Errorf("run a child process: %w", err)
	}
	return stdout.buffer.Bytes(), nil
}

// explainExit returns the error for a failed child, using the child's own message if it printed
// one.
func explainExit(exit *exec.ExitError, stderr string) error {
	if _, rest, ok := strings.Cut(stderr, "Error: "); ok && !strings.HasPrefix(stderr, panicPrefix) {
		stderr = rest
	}
	message := strings.TrimSpace(stderr)
	switch {
	case exit.ExitCode() == exitNoMemory:
		return fmt.Errorf("%w: %s", errNoMemory, message)
	case !exit.Exited() || message == "":
		message = "the child process ended with " + exit.Error()
	}
	return &childError{status: exit.ExitCode(), message: message}
}

// panicPrefix starts the output of a Go program that has panicked.
const panicPrefix = "panic: "

// boundedBuffer collects a child's output. A write beyond limit calls overflow and fails.
type boundedBuffer struct {
	buffer   bytes.Buffer
	limit    int64
	overflow func(error)
}

func (b *boundedBuffer) Write(p []byte) (int, error) {
	if int64(b.buffer.Len()+len(p)) > b.limit {
		err := fmt.Errorf("%w: the output of the child process exceeds %s", errNoMemory, prose.Bytes(b.limit))
		b.overflow(err)
		return 0, err
	}
	return b.buffer.Write(p)
}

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
	return parallel.Start(context.Background(), func(ctx context.Context) {
		for range clock.NowAndEvery(ctx, memlimit.PollInterval) {
			if memlimit.RuntimeUsage() > allowance {
				fmt.Fprintf(errs, "Error: the child process needs more than the %s that the member can spare\n", prose.Bytes(allowance))
				os.Exit(exitNoMemory)
			}
		}
	})
}
