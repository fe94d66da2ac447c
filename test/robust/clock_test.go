package robust

import (
	"fmt"
	"os/exec"
	"testing"
	"time"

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
