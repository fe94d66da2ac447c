package oracle

import (
	"context"
	"net"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestNetworkCanBePartitionedOneWay(t *testing.T) {
	n := NewNetworkOf(t, 2)
	var second net.Listener
	testkit.Must(t, n.Hosts[1].Within(func() (err error) {
		second, err = net.Listen("tcp4", n.Hosts[1].Address+":7")
		return err
	}))
	defer second.Close()
	dial := func(limit time.Duration) error {
		ctx, cancel := context.WithTimeout(context.Background(), limit)
		defer cancel()
		conn, err := n.Hosts[0].Connect(ctx, second.Addr().String())
		if err == nil {
			conn.Close()
		}
		return err
	}
	if err := dial(testkit.Timeout); err != nil {
		t.Fatalf("before: %v", err)
	}
	for _, pair := range [][2]int{{0, 1}, {1, 0}} { // a handshake needs both ways
		n.Cut(pair)
		if dial(500*time.Millisecond) == nil {
			t.Errorf("connected while %v was cut", pair)
		}
		n.Heal()
		if err := dial(testkit.Timeout); err != nil {
			t.Errorf("after %v was cut: %v", pair, err)
		}
	}
}
