package peer

import (
	"os"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestPeerWithWorkingStreamsIsActiveAgainAfterLateFailure(t *testing.T) {
	t.Parallel()
	signEachSecond := func(o *Options, _ *receivers) { o.ReadTimeout = 3 * time.Second }
	a, b := newMember(t, 0xa, signEachSecond), newMember(t, 0xb, signEachSecond)
	connectAll(t, a, b)
	testkit.Eventually(t, "all streams are open", func() bool { return len(a.log.Lines(streamEstablished)) >= 4 })
	// a late failure at its old address
	a.recipients.Load().peers[0xb].status.down("post a message", os.ErrDeadlineExceeded)
	testkit.Eventually(t, "it is active again", func() bool { return a.active(0xb) })
}
