package oracle

import (
	"context"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// OneProcessor limits a Go program to one running goroutine. It then wakes no second thread, which saves a server a
// tenth to a quarter of its CPU time.
const OneProcessor = "GOMAXPROCS=1"

// LowCPUEnv returns environment variables that save a short-lived Go program a fifth of its CPU time.
func LowCPUEnv() []string { return []string{OneProcessor, "GOGC=off", "GOMEMLIMIT=200MiB"} }

// Run runs the binary to completion and returns its combined output. The binary inherits no variable that
// configures clients.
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

// TimeoutEnv returns environment variables that lengthen a client's timeouts for a busy machine, unless args set
// them.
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

// MustRun is like Run, but fails the test if the command fails.
func (b Binary) MustRun(t testing.TB, args ...string) string {
	t.Helper()
	out, err := b.run(t, append(Environment(), TimeoutEnv(args)...), args)
	if err != nil {
		t.Fatalf("%s %s: %v\n%s", b.Name, strings.Join(args, " "), err, out)
	}
	return out
}
