package robust

import (
	"context"
	"crypto/tls"
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// awaitSocket waits until the member responds on its host, with or without quorum.
func (h *managed) awaitSocket() {
	h.t.Helper()
	testkit.Retry(h.t, "the local socket answers", func(context.Context) error { _, err := h.Kvctl("member", "list", "--consistency=s"); return err })
}

// awaitEnd waits until the expiry time of the certificate on the host's disk satisfies a condition.
func (h *managed) awaitEnd(is func(end time.Time) bool) {
	h.t.Helper()
	testkit.Retry(h.t, "the end of the certificate", func(context.Context) error {
		pair, err := tls.LoadX509KeyPair(h.DataFile("tls/peer.crt"), h.DataFile("tls/member.key"))
		if err == nil && !is(pair.Leaf.NotAfter) {
			err = fmt.Errorf("the certificate of %s ends at %v", h.Name, pair.Leaf.NotAfter)
		}
		return err
	})
}

// The only signer is lost, and no operator acts until the cluster has lost quorum.
func TestClusterGetsANewCAAfterItsCertificatesExpired(t *testing.T) {
	t.Parallel() // it waits most of the time
	const life = 30 * time.Second
	hosts := newManagedCluster(t)
	lost, two, three := hosts[0], hosts[1], hosts[2]
	lost.MustKvctl("put", "greeting", "hello")
	awaitSigners(t, hosts, 3)
	lost.MustKvctl("cluster", "authority", "--signers=one", "--certificate-life="+life.String())
	awaitSigners(t, hosts, 1)
	for _, h := range hosts {
		h.awaitEnd(func(end time.Time) bool { return time.Until(end) <= life })
	}
	for _, h := range hosts {
		h.Kill()
	}
	for _, h := range hosts[1:] {
		h.awaitEnd(func(end time.Time) bool { return time.Now().After(end) })
		h.Launch()
		h.awaitSocket()
	}
	if said, err := two.Kvctl("cluster", "invite"); err == nil || !strings.Contains(said, "kvd cluster create --new-authority") {
		t.Errorf("without a CA: %v: %s", err, said)
	}
	two.KvdCluster("create", "--new-authority")
	two.Kill()
	two.Launch()
	two.awaitSocket()
	three.KvdCluster("join", token.FindString(two.KvdCluster("create")))
	for _, h := range hosts[1:] {
		h.WaitReady()
		if said := h.MustKvctl("get", "greeting"); !strings.Contains(said, "hello") {
			t.Errorf("%s has %q", h.Name, said)
		}
	}
}
