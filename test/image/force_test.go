package image

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// A supervisor of two hosts forces the survivor, adds the partner again, and does the same after the next loss.
func TestIgnoredForceNewClusterSaysHowToApplyItAgain(t *testing.T) {
	t.Parallel()
	const marker = "/member/kvd/forced"
	for remedy, follow := range map[string]func(*testing.T, pod){
		"start the member once without it": func(t *testing.T, p pod) {
			c := p.start(t)
			c.awaitStart()
			testkit.Must(t, c.stop())
		},
		"delete the file": func(t *testing.T, p pod) { testkit.Must(t, os.Remove(filepath.Join(p.mounts[0].Source, marker))) },
	} {
		t.Run(remedy, func(t *testing.T) {
			t.Parallel()
			s := newStatefulSet(t)
			s.addPod()
			forced := s.pod(0)
			forced.env = append(forced.env, "ETCD_FORCE_NEW_CLUSTER=true")
			survivor := forced.start(t)
			learner := changeMembers(t, survivor, peerURL(1), true, "add", "db-1", "--learner", "--peer-urls="+peerURL(1))
			s.addPod()
			partner := s.start(1)
			changeMembers(t, survivor, peerURL(1), false, "promote", strconv.FormatUint(learner.ID, 16))
			survivor.retry("etcdctl", "put", "greeting", "hello")
			testkit.Must(t, survivor.stop())
			testkit.Must(t, partner.stop())

			survivor = forced.start(t)
			testkit.Eventually(t, "the option is ignored", func() bool { return strings.Contains(survivor.log.String(), "already applied") })
			survivor.awaitStart()
			testkit.Must(t, survivor.stop())
			testkit.Contains(t, survivor.log.String(), remedy, dataDir+marker)

			follow(t, s.pod(0))
			testkit.Contains(t, forced.start(t).retry("etcdctl", "get", "greeting"), "hello") // This needs a quorum.
		})
	}
}

// awaitStart waits until a member has opened its data. Without quorum, its client port stays silent.
func (c *container) awaitStart() {
	c.t.Helper()
	testkit.Eventually(c.t, "the member starts", func() bool { return strings.Contains(c.log.String(), "now serving peer/client/metrics") })
}
