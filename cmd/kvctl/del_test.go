package main

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// With an empty variable, kvctl del --prefix "$PREFIX" deletes everything.
func TestDeletingAllKeysIsDelayed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, c := range []struct {
			key   string
			how   delOptions
			waits time.Duration
		}{
			{"", delOptions{prefix: true}, rangeDelay},
			{"", delOptions{fromKey: true}, rangeDelay},
			{"", delOptions{prefix: true, ranged: true}, 0},
			{"", delOptions{}, 0},
			{"a", delOptions{prefix: true}, 0},
		} {
			var output strings.Builder
			begun := time.Now()
			c.how.delayDeleteAll(c.key, &output)
			if took := time.Since(begun); took != c.waits || strings.Contains(output.String(), "ALL keys") != (c.waits > 0) {
				t.Errorf("%q, %+v: %v, %q", c.key, c.how, took, &output)
			}
		}
	})
}
