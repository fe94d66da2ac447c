package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync/atomic"
	"time"

	"kvd/internal/base/clock"
)

const staleReadsName = "stalereads"

// Names of metrics of stalereads.
const (
	checkedReads     = "checked_count"
	checkedInRestart = "checked_in_restart_count"
	cachedReads      = "from_cache_count"
	failedChecks     = "failed_count"
)

// staleChecker checks that a consistent list includes every write that was acknowledged before it.
// Its methods are safe for concurrent use.
type staleChecker struct {
	server                     *kubeAPIServer
	restarting                 atomic.Bool
	checked, inRestart, failed atomic.Int64
}

// checkStaleReads checks reads before, during and after a rolling restart. Unrelated puts raise the revision
// meanwhile, so that the cache depends on progress notifications.
func (s *consistentStage) checkStaleReads(ctx context.Context) (metrics, error) {
	const objects, checksPerSecond, putsPerSecond = 8, 100, 200
	c := &staleChecker{server: s.server}
	var checks, puts []op
	for range objects {
		object, err := s.server.create(ctx, configMapsPath)
		if err != nil {
			return nil, err
		}
		checks = append(checks, func(ctx context.Context) error { return c.check(ctx, object.Metadata.Name) })
	}
	for _, put := range s.puts {
		puts = append(puts, func(ctx context.Context) error {
			_ = put(ctx) // Puts to a member that restarts fail.
			return nil
		})
	}
	cachedBefore, err := s.server.readsFromCache(ctx)
	if err != nil {
		return nil, err
	}
	_, err = withLoad(ctx, putsPerSecond, puts, func(ctx context.Context) error {
		_, err := withLoad(ctx, checksPerSecond, checks, func(ctx context.Context) error { return s.rollingRestart(ctx, &c.restarting) })
		return err
	})
	if err != nil {
		return nil, err
	}
	cached, err := s.server.readsFromCache(ctx)
	if err != nil {
		return nil, err
	}
	return c.result(cached - cachedBefore)
}

// rollingRestart restarts the members in turn, and waits for the stage's duration before and after each restart.
// It sets restarting from the first SIGTERM until the last member is ready.
func (cs *clusterStage) rollingRestart(ctx context.Context, restarting *atomic.Bool) error {
	for _, p := range cs.cluster.members {
		if err := clock.Sleep(ctx, cs.duration); err != nil {
			return err
		}
		restarting.Store(true)
		if _, err := p.stop(); err != nil {
			return err
		}
		if err := p.launch(cs.cluster.profiling); err != nil {
			return err
		}
		if err := cs.cluster.ready(ctx); err != nil {
			return err
		}
	}
	restarting.Store(false)
	return clock.Sleep(ctx, cs.duration)
}

// check changes a ConfigMap and then lists all of them. It returns an error only if the list is stale; a failed
// request proves nothing.
func (c *staleChecker) check(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	var written kubeObject
	var list struct{ Items []kubeObject }
	change := fmt.Sprintf(`{"data":{"at":"%d"}}`, time.Now().UnixNano())
	err := c.server.decode(ctx, http.MethodPatch, configMapsPath+"/"+name, change, &written)
	restarting := c.restarting.Load()
	if err == nil {
		err = c.server.decode(ctx, http.MethodGet, configMapsPath, "", &list)
	}
	if err != nil {
		c.failed.Add(1)
		return nil
	}
	var read int64
	for _, item := range list.Items {
		if item.Metadata.Name == name {
			read = item.Metadata.ResourceVersion
		}
	}
	if read < written.Metadata.ResourceVersion {
		return fmt.Errorf("stale read: a list has %s at revision %d, after a write at revision %d", name, read, written.Metadata.ResourceVersion)
	}
	c.checked.Add(1)
	if restarting && c.restarting.Load() {
		c.inRestart.Add(1)
	}
	return nil
}

// result returns the counts, or an error if the checks could not have found a stale read.
func (c *staleChecker) result(fromCache int64) (metrics, error) {
	switch {
	case c.checked.Load() == 0:
		return nil, fmt.Errorf("no read was checked, and %d checks had a failed request", c.failed.Load())
	case c.inRestart.Load() == 0:
		return nil, errors.New("no read was checked during the rolling restart")
	case fromCache == 0:
		return nil, errors.New("the watch cache served no read")
	}
	return metrics{
		checkedReads: float64(c.checked.Load()), checkedInRestart: float64(c.inRestart.Load()),
		cachedReads: float64(fromCache), failedChecks: float64(c.failed.Load()),
	}, nil
}
