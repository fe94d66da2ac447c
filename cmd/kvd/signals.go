package main

import (
	"os"
	"os/signal"
	"syscall"
	"time"

	"kvd/internal/daemon"
	"kvd/internal/logging"
)

// repeatWindow is the period in which a second stop signal counts as a duplicate of the first.
// timeout(1) and some supervisors signal the process and then its process group.
const repeatWindow = 200 * time.Millisecond

// signals holds the channels for the signals that the running process handles.
type signals struct {
	reload  chan daemon.Reload
	hangUp  chan os.Signal // separate from stop, so that a burst of SIGHUPs cannot displace a SIGTERM
	restart chan os.Signal
	stop    chan os.Signal
	ended   chan struct{}
}

// watchSignals starts handling signals. The first SIGTERM or SIGINT calls stop. A second one
// flushes the logger and exits immediately. SIGHUP calls reread and sends the result on the reload
// channel.
func watchSignals(log *logging.Logger, stop func(), reread func() daemon.Reload) *signals {
	s := &signals{
		reload: make(chan daemon.Reload, 1), hangUp: make(chan os.Signal, 1), restart: make(chan os.Signal, 1),
		stop: make(chan os.Signal, 4), ended: make(chan struct{}),
	}
	signal.Notify(s.hangUp, syscall.SIGHUP)
	signal.Notify(s.restart, syscall.SIGUSR1)
	signal.Notify(s.stop, syscall.SIGTERM, syscall.SIGINT)
	go func() {
		defer close(s.ended)
		var stoppedAt time.Time
		for {
			select {
			case <-s.hangUp:
				s.replaceReload(reread())
			case got, more := <-s.stop:
				switch {
				case !more:
					return
				case stoppedAt.IsZero():
					stoppedAt = time.Now()
					log.Info("received signal; shutting down", "signal", got.String())
					stop()
				case time.Since(stoppedAt) < repeatWindow:
				default:
					log.Warn("received a second stop signal; exiting immediately", "signal", got.String())
					log.Close() //nolint:errcheck // there is no logger left to report the error
					os.Exit(exitStatus(got))
				}
			}
		}
	}()
	return s
}

// replaceReload queues a reloaded configuration, and discards an earlier one that has not been
// applied yet.
func (s *signals) replaceReload(with daemon.Reload) {
	select {
	case <-s.reload:
	default:
	}
	s.reload <- with
}

// release restores the default handling of the signals.
func (s *signals) release() {
	signal.Stop(s.hangUp)
	signal.Stop(s.restart)
	signal.Stop(s.stop)
	close(s.stop)
	<-s.ended
}

// exitStatus returns the exit code that a shell reports for a process killed by the signal s.
func exitStatus(s os.Signal) int {
	if n, ok := s.(syscall.Signal); ok {
		return 128 + int(n)
	}
	return 1
}
