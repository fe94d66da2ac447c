package robust

import (
	"context"
	"crypto/tls"
	"fmt"
	"strings"
	"testing"
	"time"
)

// awaitSocket waits until the member answers on its host, with a majority or without.
func (h *managed) awaitSocket() {
	h.t.Helper()
	if err := within(healsIn, func(context.Context) error { _, err := h.kvctl("member", "list", "--consistency=s"); return err }); err != nil {
		h.t.Fatal(err)
	}
}

// awaitEnd waits until the certificate on a host's disk is as a condition wants its end.
func (h *managed) awaitEnd(is func(end time.Time) bool) {
	h.t.Helper()
	if err := within(healsIn, func(context.Context) error {
		pair, err := tls.LoadX509KeyPair(h.data("tls/peer.crt"), h.data("tls/member.key"))
		if err == nil && !is(pair.Leaf.NotAfter) {
			err = fmt.Errorf("the certificate of %s ends at %v", h.name, pair.Leaf.NotAfter)
		}
		return err
	}); err != nil {
		h.t.Fatal(err)
	}
}

// TestAClusterGetsAnotherAuthorityAfterItsCertificatesHaveEnded loses the only host that signs, and nobody acts
// until there is no majority any more.
func TestAClusterGetsAnotherAuthorityAfterItsCertificatesHaveEnded(t *testing.T) {
	t.Parallel() // it waits most of the time
	const life = 30 * time.Second
	hosts := founded(t)
	lost, two, three := hosts[0], hosts[1], hosts[2]
	lost.mustKvctl("put", "greeting", "hello")
	awaitSigners(t, hosts, 2)
	lost.mustKvctl("cluster", "authority", "--signers=one", "--certificate-life="+life.String())
	awaitSigners(t, hosts, 1)
	for _, h := range hosts {
		h.awaitEnd(func(end time.Time) bool { return time.Until(end) <= life })
	}
	for _, h := range hosts {
		h.Kill()
	}
	for _, h := range hosts[1:] {
		h.awaitEnd(func(end time.Time) bool { return time.Now().After(end) })
		h.launch()
		h.awaitSocket()
	}
	if said, err := two.kvctl("cluster", "invite"); err == nil || !strings.Contains(said, "kvd cluster create --new-authority") {
		t.Errorf("without an authority: %v: %s", err, said)
	}
	two.cluster("create", "--new-authority")
	two.Kill()
	two.launch()
	two.awaitSocket()
	three.cluster("join", token.FindString(two.cluster("create")))
	for _, h := range hosts[1:] {
		h.ready()
		if said := h.mustKvctl("get", "greeting"); !strings.Contains(said, "hello") {
			t.Errorf("%s has %q", h.name, said)
		}
	}
}
