package doctor

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/health/remedy"
)

// targetTimeout limits each check of a transfer's target. It is short, because the check delays the
// transfer if this host cannot reach the target's client URL.
const targetTimeout = 2 * time.Second

// GuardTransfer calls transfer, which moves leadership to target, unless target reports that it
// cannot write. If the transfer times out, GuardTransfer also returns the likely cause.
//
// It reads the target's public report, because Status may need a login, which a hung disk blocks.
func (c *Client) GuardTransfer(ctx context.Context, target *pb.Member, transfer func() error) (cause string, err error) {
	name := (&Member{Member: target}).Label()
	if blocker, _ := c.writeBlockerOf(ctx, target); blocker != "" {
		err := fmt.Errorf("leadership was not transferred, because %s cannot write (%s)", name, blocker)
		return "", remedy.Attach(err, "run ", remedy.Kvctl("doctor"), " for details")
	}
	err = transfer()
	if !IsTimeout(err) {
		return "", err
	}
	// In an idle cluster, the transfer may have caused the first write to the hung disk.
	blocker, checkErr := c.writeBlockerOf(ctx, target)
	_, unreachable := errors.AsType[*net.OpError](checkErr)
	switch {
	case blocker != "":
		return fmt.Sprintf("%s cannot write (%s)", name, blocker), err
	case unreachable || IsTimeout(checkErr):
		return name + " is unreachable from this host: " + Reason(checkErr), err
	}
	return name + " did not take over in time; it may be stalled, lagging or disconnected from the leader", err
}

// writeBlockerOf returns the kind of symptom that keeps a member from writing, or "" if its report
// shows none.
func (c *Client) writeBlockerOf(ctx context.Context, m *pb.Member) (kind string, err error) {
	ctx, cancel := context.WithTimeout(ctx, targetTimeout)
	defer cancel()
	for _, url := range m.GetClientURLs() {
		var read *facts
		read, err = c.facts(ctx, url)
		if err == nil && read.Member == m.GetID() { // A loopback URL may lead to another member.
			return string(read.writeBlocker), nil
		}
	}
	return "", err
}
