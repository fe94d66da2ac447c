// Package patroni has Patroni, which keeps a PostgreSQL available by what it writes
// to etcd, use kvd instead.
package patroni

import (
	"testing"
	"time"

	"kvd/test/oracle"
)

// TestPatroniFailsOver: it bootstraps, the other node takes over when the leader is
// killed, and the old one comes back as a replica of it.
func TestPatroniFailsOver(t *testing.T) {
	programs := installed(t)
	kvd := oracle.Kvd(t)
	for how, store := range map[string]func(*testing.T, *oracle.Member) map[string]any{
		"directly": func(_ *testing.T, m *oracle.Member) map[string]any { return map[string]any{"hosts": m.Address()} },
		"through a proxy": func(t *testing.T, m *oracle.Member) map[string]any {
			proxy := oracle.Start(t, kvd, oracle.Options{Name: "proxy", Proxy: "on", Cluster: m.Name + "=" + m.PeerURL})
			return map[string]any{"proxy": proxy.ClientURL}
		},
	} {
		t.Run(how, func(t *testing.T) {
			t.Parallel()
			where := store(t, oracle.Start(t, kvd, oracle.Options{}))
			old, next := newNode(t, programs, "a", where), newNode(t, programs, "b", where)
			began := time.Now()
			lap := func(what string) {
				t.Logf("%s after %.1f s", what, time.Since(began).Seconds())
				began = time.Now()
			}

			old.start()
			next.start()
			old.eventually("one of the two leads", func() bool {
				if next.leads() {
					old, next = next, old
				}
				return old.leads()
			})
			lap("one leads")
			old.do("CREATE TABLE said (word text); INSERT INTO said VALUES ('before')")
			said := func(n *node, want string) func() bool {
				return func() bool {
					got, err := n.query("SELECT string_agg(word, ' ' ORDER BY word) FROM said")
					return err == nil && got == want
				}
			}
			next.eventually("it follows", func() bool { return next.is("replica") })
			next.eventually("it has what the leader was told", said(next, "before"))
			lap("there is a replica")

			old.kill()
			next.eventually("it takes over", next.leads)
			lap("it has failed over")
			next.do("INSERT INTO said VALUES ('since')")

			old.start()
			old.eventually("it comes back", func() bool { return old.is("replica") })
			old.eventually("it has what it missed", said(old, "before since"))
			lap("the old one is back")
		})
	}
}
