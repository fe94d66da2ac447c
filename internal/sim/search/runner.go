package search

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"time"

	"kvd/internal/sim/plan"
)

// hangTimeout ends a run that hangs without using the CPU. A run limits its CPU time itself.
const hangTimeout = 30 * time.Minute

// Run is an executed plan.
type Run struct {
	Plan plan.Plan
	plan.Result
	Timeline string
	CPU      time.Duration
}

// Runner executes a plan. It returns an error only if it could not do so.
type Runner func(context.Context, plan.Plan) (*Run, error)

// NewRunner returns a Runner that starts the simulator's binary once for each plan. A run thereby
// inherits nothing from an earlier one, and a panic in kvd is reported like any other failure.
func NewRunner(binary string, verbose bool) Runner {
	return func(parent context.Context, p plan.Plan) (*Run, error) {
		input, err := json.Marshal(p)
		if err != nil {
			return nil, err
		}
		ctx, cancel := context.WithTimeout(parent, hangTimeout)
		defer cancel()
		cmd := exec.CommandContext(ctx, binary)
		// A run collects its garbage itself. Post-quantum key exchange would only cost time.
		cmd.Env = []string{
			"GOMAXPROCS=1", "GOGC=off", "TZ=UTC",
			"GODEBUG=gcstoptheworld=2,asyncpreemptoff=1,memprofilerate=0,tlsmlkem=0,tlssecpmlkem=0",
		}
		cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGQUIT) } // It prints the stacks.
		cmd.Stdin = bytes.NewReader(input)
		var printed, timeline, result bytes.Buffer
		cmd.Stdout = &printed
		cmd.Stderr = &printed
		if verbose {
			err = runWithOutputs(cmd, io.Discard, &timeline, &result)
		} else {
			err = runWithOutputs(cmd, &timeline, io.Discard, &result)
		}
		if cmd.ProcessState == nil || parent.Err() != nil {
			return nil, errors.Join(err, parent.Err())
		}
		run := &Run{Plan: p, Timeline: timeline.String() + printed.String()}
		run.CPU = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
		if err == nil {
			return run, json.Unmarshal(result.Bytes(), &run.Result)
		}
		reason, _, _ := strings.Cut(printed.String(), "\n")
		run.Failure = &plan.Failure{Check: plan.Crashed, Detail: cmp.Or(reason, err.Error())}
		return run, nil
	}
}

// runWithOutputs runs a command that writes to the descriptors from 3 on.
func runWithOutputs(cmd *exec.Cmd, outputs ...io.Writer) error {
	var copying sync.WaitGroup
	defer copying.Wait()
	for _, output := range outputs {
		reader, writer, err := os.Pipe()
		if err != nil {
			return err
		}
		defer writer.Close()
		cmd.ExtraFiles = append(cmd.ExtraFiles, writer)
		copying.Go(func() {
			defer reader.Close()
			_, _ = io.Copy(output, reader) // A missing result is reported when it is decoded.
		})
	}
	return cmd.Run()
}
