package daemon

import (
	"errors"
	"fmt"
	"net"
	"testing"

	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/replica"
	"kvd/internal/replica/maintenance"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

func TestTheRejoinDirectoryIsOutsideTheDataDirectory(t *testing.T) {
	for state, want := range map[string]string{
		"":                                     "/srv/data-rejoin",
		"/var/lib/etcd":                        "/srv/data-rejoin",
		"/var/lib/kvd:/var/lib/kvd-rejoin":     "/var/lib/kvd-rejoin",
		"/var/lib/kvd/a:/var/lib/kvd-rejoin/a": "/var/lib/kvd-rejoin/a",
	} {
		c := &config.Config{}
		c.Member.DataDir = "/srv/data/"
		if got := rejoinDir(c, func(string) string { return state }); got != want {
			t.Errorf("with %q: got %s, want %s", state, got, want)
		}
	}
}

func TestARejoinDirectoryInsideTheDataDirectoryIsRejected(t *testing.T) {
	for dir, rejected := range map[string]bool{"/srv/data": true, "/srv/data/rejoin": true, "/srv/data-rejoin": false, "": false} {
		c := &config.Config{Healing: config.Healing{AutoRejoin: true, RejoinDir: dir}}
		c.Member.DataDir = "/srv/data/"
		if err := checkRejoinDir(c); (err != nil) != rejected {
			t.Errorf("%q: got %v", dir, err)
		}
	}
}

func TestOnlyUnusableDataIsReplacedAutomatically(t *testing.T) {
	for err, want := range map[error]bool{
		&wal.CorruptError{}:       true,
		bootstrap.ErrInconsistent: true,
		replica.ErrLogRegressed:   true,
		maintenance.ErrCorrupt:    false,
		maintenance.ErrUndecided:  false,
		maintenance.ErrHistory:    false,
		replica.ErrDiverged:       false,
		bootstrap.ErrVersion:      false,
		&RemovedError{}:           false,
	} {
		if got := isDamage(fmt.Errorf("start: %w", err)); got != want {
			t.Errorf("%v: got %v", err, got)
		}
	}
}

func TestASharedListenerLosesNoConnectionWhenItIsReturned(t *testing.T) {
	shared := &sharedListener{Listener: testkit.Value(new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0"))(t)}
	defer shared.Close()
	borrowed := shared.lend()
	testkit.Must(t, borrowed.Close())
	if _, err := borrowed.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Fatalf("the borrower got %v", err)
	}
	for range 2 {
		client := testkit.Value(new(net.Dialer).DialContext(t.Context(), "tcp", shared.Addr().String()))(t)
		server := testkit.Value(shared.Accept())(t)
		if server.RemoteAddr().String() != client.LocalAddr().String() {
			t.Errorf("accepted %v, want %v", server.RemoteAddr(), client.LocalAddr())
		}
		testkit.Must(t, errors.Join(client.Close(), server.Close()))
	}
}
