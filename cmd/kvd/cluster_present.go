package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/config"
)

// atMember asks the member of this host by its local socket.
func (h *clusterHost) atMember(ctx context.Context, ask func(context.Context, *clientv3.Client) error) error {
	ctx, cancel := context.WithTimeout(ctx, callLimit)
	defer cancel()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{"unix://" + h.config.Listen.Local}, DialTimeout: dialLimit, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer c.Close()
	return ask(ctx, c)
}

// runs reports whether the member answers on its local socket.
func (h *clusterHost) runs() bool { return answers("unix", h.config.Listen.Local) }

// serves reports whether the member runs with the settings of the plan.
func (h *clusterHost) serves() bool {
	return h.runs() && answers("tcp", net.JoinHostPort(h.options.address, fmt.Sprint(h.options.peerPort)))
}

// answers reports whether somebody listens at an address. A host without power says nothing at all.
func answers(network, address string) bool {
	conn, err := (&net.Dialer{Timeout: dialLimit}).Dial(network, address)
	if err != nil {
		return false
	}
	conn.Close() // it was only to be there
	return true
}

// checkPresent refuses to make a cluster of the member that is here, unless it runs. alone says that no other
// one is in its cluster.
func (h *clusterHost) checkPresent(ctx context.Context) (alone bool, err error) {
	if !h.runs() {
		return false, fmt.Errorf("%s has the data of a member that does not run: start it (systemctl start kvd), and run this command again, which keeps the data; or set the data aside (%s)",
			h.path, resetCommand(h.options))
	}
	all, err := h.neighbours(ctx)
	if err != nil {
		return false, fmt.Errorf("ask the member on this host who is in its cluster: %w", err)
	}
	return len(all) == 1, nil
}

// servesPlain reports whether programs on this host reach the member without TLS, as they did
// before there was an authority.
func (h *clusterHost) servesPlain() bool {
	return slices.ContainsFunc(config.URLStrings(h.config.Listen.Client), func(u string) bool { return u == h.plainURL() })
}

func (h *clusterHost) plainURL() string {
	return fmt.Sprintf("http://127.0.0.1:%d", h.options.clientPort)
}

// publish tells the cluster where other hosts reach this member, if it has been somewhere else.
func (h *clusterHost) publish(ctx context.Context) error {
	return h.atMember(ctx, func(ctx context.Context, c *clientv3.Client) error {
		list, err := c.MemberList(ctx)
		if err != nil {
			return err
		}
		at := slices.IndexFunc(list.Members, func(m *pb.Member) bool { return m.ID == list.Header.GetMemberId() })
		if at < 0 || slices.Equal(list.Members[at].PeerURLs, []string{h.peerURL()}) {
			return nil
		}
		_, err = c.MemberUpdate(ctx, list.Members[at].ID, []string{h.peerURL()})
		return err
	})
}

// turnAuthenticationOn makes root a user without a password, whom the local socket knows.
func (h *clusterHost) turnAuthenticationOn(ctx context.Context) error {
	return h.atMember(ctx, func(ctx context.Context, c *clientv3.Client) error {
		status, err := c.AuthStatus(ctx)
		if err != nil || status.Enabled {
			return err
		}
		if h.servesPlain() {
			h.say("Programs of this host reach the member at %s without a user, as before. When they have certificates\n"+
				"(kvctl client-certificate), turn users on: kvctl user add root --no-password; kvctl user grant-role root root; kvctl auth enable", h.plainURL())
			return nil
		}
		if _, err := c.UserAddWithOptions(ctx, "root", "", &clientv3.UserAddOptions{NoPassword: true}); err != nil && !errors.Is(err, rpctypes.ErrUserAlreadyExist) {
			return err
		}
		if _, err := c.UserGrantRole(ctx, "root", "root"); err != nil {
			return err
		}
		_, err = c.AuthEnable(ctx)
		return err
	})
}
