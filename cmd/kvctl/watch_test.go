package main

import (
	"io"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/grpclog"

	"kvd/cmd/internal/cli"
	"kvd/internal/testkit"
)

// The first watch's command waits for output from the second watch's command.
func TestWatchCommandDoesNotBlockOtherWatches(t *testing.T) {
	a, _ := newFakes(t)
	pipe := filepath.Join(t.TempDir(), "pipe")
	testkit.Must(t, unix.Mkfifo(pipe, 0o600))
	in, typed := io.Pipe()
	var out, errs testkit.Log
	p := &program{
		in: in, out: &out, errs: &errs, grpcLog: func(grpclog.LoggerV2) {},
		environ: withLongTimeouts([]string{"PATH=" + os.Getenv("PATH"), "PIPE=" + pipe, "KVCTL_ENDPOINTS=" + a.addr}, nil),
	}
	ended := make(chan int, 1)
	go func() { ended <- p.execute([]string{"watch", "-i"}) }()
	go func() {
		const once = "case $KVD_WATCH_EVENT_TYPE in *PUT*) "
		_, _ = io.WriteString(typed, "watch a -- sh -c '"+once+"read word <$PIPE; echo heard $word;; esac'\n"+
			"watch b -- sh -c '"+once+"echo hello >$PIPE;; esac'\n") // This fails if kvctl has stopped reading.
	}()
	if err := awaitOutput(&out, "heard hello\n"); err != nil {
		t.Error(err, errs.String())
	}
	typed.Close()
	if code := <-ended; code != cli.ExitInvalidInput {
		t.Errorf("exit %d: %s", code, errs.String())
	}
}
