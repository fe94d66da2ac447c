package daemon

import (
	"testing"

	"kvd/internal/testkit"
)

// A member that was forced into its own cluster reports the others as removed. They keep serving
// for as long as they have quorum.
func TestAForcedMemberDoesNotStopTheMajority(t *testing.T) {
	t.Parallel()
	h := newThreeHosts(t)
	all := h.start(t, 0, 1, 2)
	writeKey(t, all[2], "before")
	stopAll(t, all) // A member is not forced while it can reach a quorum.
	forced := h.run(t, 2, "--force-new-cluster")
	forced.ready(t)
	writeKey(t, forced, "minority")
	testkit.Must(t, forced.stop(t))
	all = h.start(t, 0, 1)
	writeKey(t, all[0], "majority")
	h.run(t, 2).ready(t)
	for _, d := range all {
		if got := field(d.log.wait(t, splitBrainMessage, 0), "remote-peer-name"); got != "m2" {
			t.Errorf("the error names %q, want m2", got)
		}
		writeKey(t, d, "after")
	}

	testkit.Must(t, all[1].stop(t))
	testkit.Must(t, all[0].wait(t))
	testkit.Contains(t, all[0].log.String(), "has been permanently removed")
}
