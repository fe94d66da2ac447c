package daemon

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
)

// services are the goroutines that a process consists of, in the order they were
// started. They are stopped one after the other from the end, so that none loses what
// it needs.
type services struct {
	running  []*service
	failed   chan error // the first failure; buffered
	stopping atomic.Bool
}

type service struct {
	name   string
	cancel context.CancelFunc
	ended  chan struct{}
}

func newServices() *services { return &services{failed: make(chan error, 1)} }

// start runs a service until stop. If run returns an error, failed gets it.
func (s *services) start(name string, run func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	started := &service{name: name, cancel: cancel, ended: make(chan struct{})}
	s.running = append(s.running, started)
	go func() {
		defer close(started.ended)
		err := run(ctx)
		if err == nil || s.stopping.Load() && errors.Is(err, net.ErrClosed) {
			return // a port that another service has closed is part of stopping
		}
		s.fail(fmt.Errorf("%s: %w", name, err))
	}()
}

// fail has the process end for a reason. For any goroutine.
func (s *services) fail(err error) {
	select {
	case s.failed <- err:
	default: // the first failure counts
	}
}

// stop ends every service and waits for it, the youngest first. It tells each name
// before.
func (s *services) stop(stopping func(name string)) {
	s.stopping.Store(true)
	for i := len(s.running) - 1; i >= 0; i-- {
		stopping(s.running[i].name)
		s.running[i].cancel()
		<-s.running[i].ended
	}
	s.running = nil
}

// failure returns the first failure, unless it was received already.
func (s *services) failure() error {
	select {
	case err := <-s.failed:
		return err
	default:
		return nil
	}
}
