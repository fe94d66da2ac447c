package subprocess

import (
	"os/exec"
	"slices"
	"testing"
)

// A nested lock passes its own key to the command, not the outer lock's.
func TestNestedLockOverridesTheOuterVariables(t *testing.T) {
	environ := lockEnviron([]string{"KVD_LOCK_KEY=outer/1", "KVD_LOCK_REV=2", "HOME=/"}, "inner/3", 4)
	got := (&exec.Cmd{Env: environ}).Environ() // as the command sees it
	slices.Sort(got)
	want := []string{"ETCD_LOCK_KEY=inner/3", "ETCD_LOCK_REV=4", "HOME=/", "KVD_LOCK_KEY=inner/3", "KVD_LOCK_REV=4"}
	if !slices.Equal(got, want) {
		t.Errorf("%q, not %q", got, want)
	}
}
