// This file makes the previous release's tests of cmd/kvctl run the current binary.

package main

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

const currentBinary = "@BINARY@"

func main() { panic(syscall.Exec(currentBinary, os.Args, os.Environ())) }

func (p *program) execute(args []string) int {
	cmd := exec.Command(currentBinary, args...)
	if p.member.Dir != "" { // The binary looks for the local socket in /run/kvd, so it gets a /run of its own.
		const script = `mount -n -t tmpfs none /run && ln -s "$0" /run/kvd && exec "$@"`
		cmd = exec.Command("unshare", append([]string{"--mount", "sh", "-c", script, p.member.Dir, currentBinary}, args...)...)
	}
	cmd.Env = slices.Concat([]string{"PATH=" + os.Getenv("PATH")}, quickStart(), p.environ)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = p.in, p.out, p.errs
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // Do not prompt at the developer's terminal.
	if p.terminal {
		tty, drain := terminalTo(p.errs)
		defer drain()
		cmd.Stderr = tty
	}
	if err := cmd.Run(); cmd.ProcessState == nil {
		panic(err)
	}
	return cmd.ProcessState.ExitCode()
}

// terminalTo opens a pseudo-terminal whose output goes to w unchanged. drain closes it, and waits for
// the remaining output.
func terminalTo(w io.Writer) (tty *os.File, drain func()) {
	check := func(err error) {
		if err != nil {
			panic(err)
		}
	}
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	check(err)
	check(unix.IoctlSetPointerInt(int(screen.Fd()), unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetInt(int(screen.Fd()), unix.TIOCGPTN)
	check(err)
	tty, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	check(err)
	check(unix.IoctlSetTermios(int(tty.Fd()), unix.TCSETS, &unix.Termios{Cflag: unix.B38400}))
	done := make(chan struct{})
	go func() {
		defer close(done)
		io.Copy(w, screen) // Reading fails once tty is closed.
	}()
	return tty, func() {
		tty.Close()
		<-done
		screen.Close()
	}
}

// mayChange matches the version and the wording of a hint. Scripts get no hints, because kvctl prints
// them only at a terminal. A hint that appears or disappears is still a difference. The second
// alternative matches a hint in quoted output.
var mayChange = regexp.MustCompile(`(?m)^(\| kvctl version: |\| Git SHA: |! Hint: ).+|(\\nHint: )(?:[^\\\n]|\\[^n])+`)

// grpcLogEntry matches what gRPC logs with --debug. The golden files were recorded without that logger.
var grpcLogEntry = regexp.MustCompile(`(?m)^! [\d/]{10} [\d:]{8} (INFO|WARNING): .*\n(! [ }\]].*\n)*`)

// compareCase reports each case of a golden file separately; see gotest.Mismatch.
func compareCase(t *testing.T, command, want, got string) {
	got = grpcLogEntry.ReplaceAllString(got, "")
	t.Run(command, func(t *testing.T) {
		if mayChange.ReplaceAllString(want, "$1$2") != mayChange.ReplaceAllString(got, "$1$2") {
			t.Logf("MISMATCH:\n--- want\n%s--- got\n%s", want, got)
		}
	})
}
