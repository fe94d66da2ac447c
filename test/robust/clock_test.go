package robust

import (
	"context"
	"debug/buildinfo"
	"fmt"
	"os"
	"os/exec"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// Each member's monotonic clock is days away from the others', and changes at every restart, also backward.
// No reading may be compared with one from another member or run. Leases must expire neither early nor late.
//
// This test cannot step the wall clock: a time namespace does not change it, a static binary ignores
// LD_PRELOAD, and the machine's clock must not be set. The use of wall time is tested where it is passed in.
func TestClocksMayDifferBetweenMembersAndRestarts(t *testing.T) {
	t.Parallel()
	if out, err := exec.Command("unshare", "--time", "--monotonic", "60", "true").CombinedOutput(); err != nil {
		t.Skipf("time namespaces cannot be made here: %v: %s", err, out)
	}
	ahead := func(d time.Duration) []string {
		seconds := fmt.Sprint(int(d.Seconds()))
		return []string{"unshare", "--time", "--monotonic", seconds, "--boottime", seconds, "--"}
	}
	const day = 24 * time.Hour
	offsets := []time.Duration{0, 3 * day, 500 * day}
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Member: func(i int, o *oracle.Options) { o.Wrapper = ahead(offsets[i]) }})
	l := c.load()
	for turn := range 2 {
		l.waitWrites(0, 1, 2)
		i := c.AgreedLeader()
		c.Kill(i)
		l.waitWrites(c.Others(i)...)
		c.Members[i].Wrapper = ahead(offsets[(i+turn+1)%len(offsets)])
		c.Launch(i)
	}
	l.waitWrites(0, 1, 2)
	l.runFor((leaseTTL + 1) * time.Second)
	l.finish()
}

func TestMemberStartsIfNoSignalCanBeQueued(t *testing.T) {
	t.Parallel()
	testkit.Need(t, "util-linux", "prlimit")
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Env: []string{"GOMAXPROCS=2"}, Wrapper: []string{"prlimit", "--sigpending=0"}})
	testkit.Value(m.Client().Put(t.Context(), "k", "v"))(t)
}

// A thread with raised slack is the runtime's monitor or an unused one. The others have returned to the default.
func TestTimerSlackOfAMember(t *testing.T) {
	t.Parallel()
	testkit.RequireRoot(t)
	kvd := oracle.Kvd(t)
	if !slices.Contains(testkit.Value(buildinfo.ReadFile(kvd.Path))(t).Settings, debug.BuildSetting{Key: "CGO_ENABLED", Value: "0"}) {
		t.Skip("a kvd that uses cgo does not set its timer slack; build it with make")
	}
	for name, c := range map[string]struct{ processors, inherited, want string }{
		"default":             {"2", "50000", "1000000 50000"},
		"executed again":      {"2", "1000000", "1000000 50000"},
		"one processor":       {"1", "50000", "50000"},
		"set by the operator": {"2", "70000", "70000"},
	} {
		m := oracle.Start(t, kvd, oracle.Options{
			Env:     []string{"GOMAXPROCS=" + c.processors},
			Wrapper: []string{"sh", "-c", `echo "$0" >/proc/$$/timerslack_ns && exec "$@"`, c.inherited},
		})
		testkit.Retry(t, name+": the threads' timer slack is "+c.want, func(context.Context) error {
			var values []string
			for _, thread := range testkit.Value(os.ReadDir(fmt.Sprintf("/proc/%d/task", m.Pid())))(t) {
				value, err := os.ReadFile("/proc/" + thread.Name() + "/timerslack_ns")
				if err != nil {
					return err
				}
				values = append(values, strings.TrimSpace(string(value)))
			}
			slices.Sort(values)
			if strings.Join(slices.Compact(values), " ") != c.want {
				return fmt.Errorf("it is %v", values)
			}
			return nil
		})
		m.Stop()
	}
}
