package oracle

import (
	"context"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// OneProcessor has a Go program run its goroutines one after the other. It wakes
// no second thread for each of them, which costs a server a tenth to a quarter of its CPU.
const OneProcessor = "GOMAXPROCS=1"

// LowCPUEnv is the environment in which a Go program that soon ends takes a fifth less
// CPU.
func LowCPUEnv() []string { return []string{OneProcessor, "GOGC=off", "GOMEMLIMIT=200MiB"} }

// Run runs a program to its end and returns what it wrote to either stream.
// Nothing of our own environment that configures clients reaches it.
func (b Binary) Run(t testing.TB, args ...string) (output string, err error) {
	t.Helper()
	return b.run(t, Environment(), args)
}

func (b Binary) run(t testing.TB, environment, args []string) (output string, err error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, b.Path, args...)
	cmd.Env = append(environment, LowCPUEnv()...)
	cmd.Dir = t.TempDir()
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// TimeoutEnv is an environment in which clients wait for servers on a busy machine, unless args say for how long.
func TimeoutEnv(args []string) (environment []string) {
	commandLine := strings.Join(args, " ")
	if !strings.Contains(commandLine, "--command-timeout") {
		environment = append(environment, "ETCDCTL_COMMAND_TIMEOUT=50s")
	}
	if !strings.Contains(commandLine, "--dial-timeout") {
		environment = append(environment, "ETCDCTL_DIAL_TIMEOUT=20s")
	}
	return environment
}

// MustRun is Run that fails the test if the program does.
func (b Binary) MustRun(t testing.TB, args ...string) string {
	t.Helper()
	out, err := b.run(t, append(Environment(), TimeoutEnv(args)...), args)
	if err != nil {
		t.Fatalf("%s %s: %v\n%s", b.Name, strings.Join(args, " "), err, out)
	}
	return out
}
