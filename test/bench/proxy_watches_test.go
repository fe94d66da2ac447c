package main

import (
	"io"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestProxyWatchesAreMeasuredWithAndWithoutTheProxy(t *testing.T) {
	t.Parallel()
	kvd := testkit.Value(newSubject(kvdName, oracle.Kvd(t).Path))(t)
	c := benchmark{dir: t.TempDir(), log: io.Discard}
	m := testkit.Value(c.runProxyWatches(t.Context(), kvd, 200, 50*time.Millisecond))(t)
	wantFigures(t, m, directMemory, proxiedMemory, memoryRatio, proxyOwn, deliveredCount)
}
