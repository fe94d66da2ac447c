// Package parallel runs functions in goroutines that the caller waits for. Each, Map and Filter start
// one goroutine per item, so they suit short lists, such as the members of a cluster.
package parallel

import (
	"context"
	"sync"
)

// Each calls f for all items concurrently, and returns when all calls have returned.
func Each[T any](items []T, f func(i int, item T)) {
	var calls sync.WaitGroup
	for i, item := range items {
		calls.Go(func() { f(i, item) })
	}
	calls.Wait()
}

// Map calls f for all items concurrently, and returns the results in the order of the items.
func Map[T, R any](items []T, f func(T) R) []R {
	results := make([]R, len(items))
	Each(items, func(i int, item T) { results[i] = f(item) })
	return results
}

// Filter calls keep for all items concurrently, and returns those that it accepts, in their order.
func Filter[T any](items []T, keep func(T) bool) (kept []T) {
	for i, isKept := range Map(items, keep) {
		if isKept {
			kept = append(kept, items[i])
		}
	}
	return kept
}

// Start calls run in the background. The caller must call stop, which cancels the context of run
// and waits for it to return.
func Start(ctx context.Context, run func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { run(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}
