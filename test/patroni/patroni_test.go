// Package patroni has Patroni, which keeps a PostgreSQL available by what it writes
// to etcd, use kvd instead.
package patroni

import (
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// Patroni bootstraps, the other node takes over when the leader is killed, and the old leader returns as a
// replica.
func TestPatroniFailsOver(t *testing.T) {
	programs := installed(t)
	kvd := oracle.Kvd(t)
	// Each function returns Patroni's settings, and the members that share a host with nodes a and b.
	for how, store := range map[string]func(*testing.T) (map[string]any, map[string]*oracle.Member){
		// This is the example in docs/guides/bootstrap.md.
		"on two hosts and a tie-breaker": func(t *testing.T) (map[string]any, map[string]*oracle.Member) {
			c := oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{Size: 3, Member: func(i int, o *oracle.Options) {
				if i == 2 {
					o.Args = append(o.Args, "--leader-priority=0")
				}
			}})
			a, b := c.Members[0], c.Members[1]
			return map[string]any{"hosts": a.Address() + "," + b.Address(), "use_proxies": true}, map[string]*oracle.Member{"a": a, "b": b}
		},
		"through a proxy": func(t *testing.T) (map[string]any, map[string]*oracle.Member) {
			m := oracle.Start(t, kvd, oracle.Options{})
			proxy := oracle.Start(t, kvd, oracle.Options{Name: "proxy", Proxy: "on", Cluster: m.Name + "=" + m.PeerURL})
			return map[string]any{"proxy": proxy.ClientURL}, nil
		},
	} {
		t.Run(how, func(t *testing.T) {
			testkit.LongIf(t, how == "through a proxy")
			t.Parallel()
			where, members := store(t)
			const ttl = 11 // Patroni accepts less, but on a busy machine a leader would then lose its lock.
			old, next := newNode(t, programs, "a", where, ttl), newNode(t, programs, "b", where, ttl)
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
			next.eventually("it has the leader's writes", said(next, "before"))
			lap("there is a replica")

			old.kill()
			local := members[old.name]
			if local != nil { // The whole host fails.
				local.Kill()
			}
			next.eventually("it takes over", next.leads)
			lap("it has failed over")
			next.do("INSERT INTO said VALUES ('since')")

			if local != nil {
				local.Restart()
			}
			old.start()
			old.eventually("it comes back", func() bool { return old.is("replica") })
			old.eventually("it has what it missed", said(old, "before since"))
			lap("the old one is back")
		})
	}
}
