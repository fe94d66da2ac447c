package system

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

// TestTheARM64BinariesServe runs the packaged binaries under qemu-user: a write survives a restart.
func TestTheARM64BinariesServe(t *testing.T) {
	t.Parallel()
	const qemu = "qemu-aarch64-static"
	testkit.Need(t, "qemu-user-static libc6-arm64-cross", qemu)
	root, _ := unpack(t, "arm64")
	emulate := func(ctx context.Context, program string, args ...string) *exec.Cmd {
		cmd := exec.CommandContext(ctx, qemu, append([]string{"-L", "/usr/aarch64-linux-gnu", root + "/usr/bin/" + program}, args...)...)
		cmd.Env = []string{} // kvd rejects the variables of the tests
		return cmd
	}
	testkit.Contains(t, string(testkit.Value(emulate(t.Context(), "kvd", "version").Output())(t)), "linux/arm64")
	dir, client, peer := t.TempDir(), "http://"+testkit.FreeAddress(t), "http://"+testkit.FreeAddress(t)
	for _, step := range []struct{ command, want string }{{"put greeting hello", "OK"}, {"get greeting", "hello"}} {
		member := emulate(t.Context(), "kvd", "--name=arm", "--data-dir="+dir, "--listen-client-urls="+client, "--advertise-client-urls="+client,
			"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer)
		var log testkit.Log
		member.Stderr = &log
		testkit.Must(t, member.Start())
		err := testkit.RetryFor(waitTimeout, func(context.Context) error {
			out, err := emulate(t.Context(), "kvctl", append(strings.Fields(step.command), "--endpoints="+client)...).CombinedOutput()
			if err != nil || !strings.Contains(string(out), step.want) {
				return fmt.Errorf("kvctl %s: %s (%w)", step.command, out, err)
			}
			return nil
		})
		member.Process.Signal(syscall.SIGTERM)
		if exit := member.Wait(); err != nil || exit != nil {
			t.Fatalf("%v; kvd exited with %v and logged:\n%s", err, exit, log.String())
		}
	}
}
