package robust

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// exchange is how far the exchange of the authority is, by the keys on the first host.
type exchange struct {
	Step             string
	Members, Clients []struct{}
}

func (h *managed) exchange() string {
	h.t.Helper()
	text, err := os.ReadFile(h.data("authority/keys"))
	if err != nil {
		h.t.Fatal(err)
	}
	var e exchange
	if err := json.Unmarshal(text, &e); err != nil {
		h.t.Fatal(err)
	}
	return fmt.Sprintf("%s %d %d", e.Step, len(e.Members), len(e.Clients))
}

// lead makes a host's member the leader.
func lead(hosts []*managed, next *managed) {
	next.t.Helper()
	id := ""
	for line := range strings.Lines(next.mustKvctl("member", "list")) {
		if fields := strings.Split(line, ", "); len(fields) > 2 && fields[2] == next.name {
			id = fields[0]
		}
	}
	if err := within(healsIn, func(context.Context) error {
		var all []error
		for _, h := range hosts { // only the leader does it
			said, err := h.kvctl("move-leader", id)
			if err == nil {
				return nil
			}
			all = append(all, fmt.Errorf("%w: %s", err, said))
		}
		return errors.Join(all...)
	}); err != nil {
		next.t.Fatal(err)
	}
}

// live has all certificates live for some time from now on, and returns when the last of them ends.
func live(hosts []*managed, files *tls.Config, life time.Duration) (end time.Time) {
	holder := hosts[0]
	t := holder.t
	t.Helper()
	holder.mustKvctl("cluster", "authority", "--certificate-life="+life.String())
	for _, h := range hosts {
		if err := within(healsIn, func(context.Context) error {
			conn, err := tls.Dial("tcp", "127.0.0.1:"+h.clients, files)
			if err != nil {
				return err
			}
			defer conn.Close()
			shown := conn.ConnectionState().PeerCertificates[0]
			if lives := shown.NotAfter.Sub(shown.NotBefore) - time.Minute; (lives - life).Abs() > time.Second { // a minute is for clocks that are off
				return fmt.Errorf("%s shows a certificate that lives for %v", h.name, lives)
			}
			if shown.NotAfter.After(end) {
				end = shown.NotAfter
			}
			return nil
		}); err != nil {
			t.Fatal(err)
		}
	}
	return end
}

// TestNoCallFailsWhileAllCertificatesAreExchanged has programs call a cluster whose certificates live for
// less than a minute, and are renewed. Then the authority is exchanged: at each step of that one member is
// killed, and then the first of those that hold the keys. Programs go on until the first certificates have ended.
func TestNoCallFailsWhileAllCertificatesAreExchanged(t *testing.T) {
	t.Parallel() // it waits most of the time
	hosts := founded(t)
	holder, leader, other := hosts[0], hosts[1], hosts[2]
	lead(hosts, leader)
	files := filepath.Join(t.TempDir(), "root")
	export := func() *tls.Config {
		holder.mustKvctl("cluster", "certificates", "--export="+files)
		return exported(t, files)
	}
	p := beginPrograms(t, hosts, export())
	p.moves()
	const life = 45 * time.Second
	first := live(hosts, p.files.Load(), life)
	live(hosts, p.files.Load(), 3*life) // that makes two thirds of the first ones' life be over

	was, steps := holder.exchange(), 0
	follow := func(end string) {
		t.Helper()
		for limit := time.Now().Add(healsIn); was != end; time.Sleep(time.Millisecond) {
			if time.Now().After(limit) || t.Failed() {
				t.Fatalf("the exchange stays at %q", was)
			}
			if is := holder.exchange(); is != was {
				was, steps = is, steps+1
				other.disturb(other.Kill)
				holder.disturb(holder.Kill)
			}
		}
	}
	done := make(chan error)
	go func() {
		done <- within(healsIn, func(context.Context) error {
			said, err := holder.kvctl("cluster", "rotate")
			if err == nil && !strings.Contains(said, "kvctl client-certificate root") || err != nil {
				return fmt.Errorf("%w: %s", cmp.Or(err, errors.New("it is not so far")), said)
			}
			return nil
		})
	}()
	follow("replacing 1 2") // the one before is trusted for programs alone
	if err := <-done; err != nil {
		t.Error(err)
	}
	p.files.Store(export())
	follow(" 1 1")
	if steps < 3 {
		t.Errorf("only %d steps were seen", steps)
	}
	if err := within(healsIn, func(context.Context) error {
		if left := time.Until(first); left > 0 {
			return fmt.Errorf("the first certificates are good for %v more", left)
		}
		return nil
	}); err != nil {
		t.Error(err)
	}
	p.moves()
	p.finish()
}
