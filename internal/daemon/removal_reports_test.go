package daemon

import (
	"fmt"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// A member that was forced into its own cluster reports the others as removed. They keep serving
// for as long as they have quorum, and both sides report the split brain.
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
	forced = h.run(t, 2)
	forced.ready(t)
	for _, d := range all {
		d.log.wait(t, "split-brain: "+fmt.Sprintf(splitBrainOfMajority, "m2"), 0)
		writeKey(t, d, "after")
	}
	forced.log.wait(t, "split-brain: "+splitBrainOfRecovered, 0)

	testkit.Must(t, all[1].stop(t))
	testkit.Must(t, all[0].wait(t))
	testkit.Contains(t, all[0].log.String(), "has been permanently removed")
	testkit.Eventually(t, "the forced member withdraws its notice", func() bool {
		_, _, metrics := httpGet(t, "http://"+forced.client(t)+"/metrics")
		return strings.Contains(metrics, `kvd_self_healing{mechanism="split-brain",state="blocked"} 0`)
	})
}
