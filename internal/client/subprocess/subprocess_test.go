package subprocess

import (
	"fmt"
	"io"
	"os/exec"
	"slices"
	"testing"

	"kvd/internal/testkit"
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

func TestStopTreeKillsADescendantThatIgnoresSIGTERM(t *testing.T) {
	cmd := exec.CommandContext(t.Context(), "sh", "-c", `sh -c 'trap "" TERM; echo $$; exec sleep 600'; echo continued`)
	out := testkit.Value(cmd.StdoutPipe())(t)
	testkit.Must(t, cmd.Start())
	var descendant int
	testkit.Value(fmt.Fscanln(out, &descendant))(t)
	treeOf(cmd.Process).stop(stopPoll)
	rest := make(chan string, 1)
	go func() {
		text, _ := io.ReadAll(out) // It ends when both processes have exited.
		rest <- string(text)
	}()
	if text := testkit.Receive(t, fmt.Sprint("the exit of process ", descendant), rest); text != "" {
		t.Errorf("the script printed %q", text)
	}
	_ = cmd.Wait() // It was terminated.
}
