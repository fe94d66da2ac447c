package robust

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"sync/atomic"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A managed host belongs to a cluster with the built-in CA. The test restarts its member.
type managed struct {
	*oracle.Host
	t *testing.T

	// disturbances is odd while the member is down or about to stop. A request may fail if the value is odd when
	// the request begins, or changes while it runs.
	disturbances atomic.Int64
}

// newManaged creates a host with an election timeout that is long enough for a busy machine, and with
// additional lines in its configuration.
func newManaged(t *testing.T, name string, lines ...string) *managed {
	t.Helper()
	lines = append([]string{"heartbeat-interval = 500", "election-timeout = 20000"}, lines...)
	return &managed{Host: oracle.NewHost(t, name, lines...), t: t}
}

// disturb stops the member by calling end, and starts it again.
func (h *managed) disturb(end func()) {
	h.t.Helper()
	h.disturbances.Add(1)
	end()
	h.Restart()
	h.disturbances.Add(1)
}

// mayFail reports whether a request may have failed, given the value of disturbances when it began.
func (h *managed) mayFail(before int64) bool {
	return before%2 == 1 || h.disturbances.Load() != before
}

var token = regexp.MustCompile(`kvd1-\S+`)

// newManagedCluster returns a cluster of three hosts that was set up with "kvd cluster". The first host has the CA
// keys, and replicates them to another.
func newManagedCluster(t *testing.T) []*managed {
	t.Helper()
	return formCluster(t, newManaged(t, "one"), newManaged(t, "two"), newManaged(t, "three"))
}

// formCluster is like newManagedCluster for the given hosts.
func formCluster(t *testing.T, all ...*managed) []*managed {
	t.Helper()
	word := token.FindString(all[0].CreateCluster())
	for _, h := range all[1:] {
		h.KvdCluster("join", word)
		h.Launch()
		testkit.Retry(t, "the local socket is there", func(context.Context) error { _, err := os.Stat(h.Socket()); return err })
		h.KvdCluster("join", word)
		h.WaitReady()
	}
	return all
}

// isSigner reports whether the host has the CA keys.
func (h *managed) isSigner() bool {
	_, err := os.Stat(h.DataFile("authority/keys"))
	return err == nil
}

// awaitSigners waits until the given number of hosts have the CA keys.
func awaitSigners(t *testing.T, hosts []*managed, want int) {
	t.Helper()
	testkit.Retry(t, "the number of signers", func(context.Context) error {
		var names []string
		for _, h := range hosts {
			if h.isSigner() {
				names = append(names, h.Name)
			}
		}
		if len(names) != want {
			return fmt.Errorf("the keys are on %v", names)
		}
		return nil
	})
}

// removeMember removes a member, which is refused until the members have been connected for a while.
func (h *managed) removeMember(name string) (said string) {
	h.t.Helper()
	testkit.Retry(h.t, name+" is removed", func(context.Context) (err error) {
		said, err = h.Kvctl("member", "remove", name)
		return err
	})
	return said
}
