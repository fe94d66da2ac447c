package testkit

import (
	"os"
	"os/signal"
	"syscall"
)

// ResetSignalsInChildren makes child processes start with the default actions for SIGHUP and SIGINT.
// Call it from TestMain if tests send those signals.
//
// nohup ignores SIGHUP, and a shell ignores SIGINT in a background job. A child inherits an ignored
// signal, but not a handler, so this function replaces each with a handler that discards the signal.
func ResetSignalsInChildren() {
	for _, sig := range []os.Signal{syscall.SIGHUP, syscall.SIGINT} {
		if signal.Ignored(sig) {
			signal.Notify(make(chan os.Signal, 1), sig)
		}
	}
}
