package cluster

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/reflect/protoreflect"

	"kvd/internal/sim/plan"
)

// anonymousRequests returns requests that need a permission, by name.
func anonymousRequests() map[string]func(context.Context, *endpoint) error {
	key := []byte(markerKey)
	get := &pb.RangeRequest{Key: key, Serializable: true}
	return map[string]func(context.Context, *endpoint) error{
		"read": func(ctx context.Context, e *endpoint) error { return errorOf(pb.NewKVClient(e).Range(ctx, get)) },
		"write": func(ctx context.Context, e *endpoint) error {
			return errorOf(pb.NewKVClient(e).Put(ctx, &pb.PutRequest{Key: key}))
		},
		"transaction": func(ctx context.Context, e *endpoint) error {
			read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: get}}
			return errorOf(pb.NewKVClient(e).Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{read}}))
		},
		"compaction": func(ctx context.Context, e *endpoint) error {
			return errorOf(pb.NewKVClient(e).Compact(ctx, &pb.CompactionRequest{Revision: newExchange(e.host).least}))
		},
		"snapshot": func(ctx context.Context, e *endpoint) error {
			return errorOf(saveSnapshot(ctx, e, rand.N(20*time.Second)))
		},
		"watch": func(ctx context.Context, e *endpoint) error {
			stream, err := pb.NewWatchClient(e).Watch(ctx)
			if err == nil {
				create := &pb.WatchCreateRequest{Key: key, StartRevision: 1}
				err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
			}
			for response := (&pb.WatchResponse{}); err == nil && len(response.Events) == 0; {
				if response, err = stream.Recv(); response.GetCanceled() {
					return errors.New(response.CancelReason)
				}
			}
			return err
		},
	}
}

func errorOf[Response any](_ Response, err error) error { return err }

// runAnonymous makes requests without credentials, none of which may succeed.
func (c *clients) runAnonymous() {
	names := slices.Sorted(maps.Keys(anonymousRequests()))
	interval := 700 * time.Millisecond
	if c.setup.BuiltInCA { // Each request costs a handshake.
		interval *= 10
	}
	for {
		c.sleep(rand.N(interval))
		go c.requestAnonymously(c.pickHost(), names[rand.N(len(names))])
	}
}

func (c *clients) requestAnonymously(h *host, name string) {
	timeout := 30 * time.Second
	e := c.endpoint(h)
	if c.setup.BuiltInCA {
		withoutCertificate := credentials.NewTLS(&tls.Config{InsecureSkipVerify: true})
		conn := dial("passthrough:///"+h.Name, grpc.WithTransportCredentials(withoutCertificate),
			grpc.WithContextDialer(c.dialHost))
		defer conn.Close()
		timeout = 100 * time.Millisecond
		e = &endpoint{ClientConn: conn, host: h}
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if anonymousRequests()[name](ctx, e) == nil {
		c.failf(plan.AccessGranted, "%v has served an anonymous %s", h, name)
	}
	if ctx.Err() == nil {
		c.count(plan.CheckedAnonymous)
	}
}

// interruptFirstStart cuts the power of all hosts while each command of a first start with
// initial-root-password-file is being written, with anonymous requests waiting at every member.
func (c *clients) interruptFirstStart() {
	if !c.setup.InterruptedAuth {
		return
	}
	for range 10 {
		go c.runAnonymous()
	}
	isLeft := map[protoreflect.Name]bool{
		"auth_user_add": true, "auth_user_grant_role": true, "auth_enable": true, "cluster_member_attr_set": true,
	}
	reached := make(chan protoreflect.Name, len(isLeft))
	c.onCommand = func(request *pb.InternalRaftRequest) {
		for field := range request.ProtoReflect().Range {
			if isLeft[field.Name()] {
				delete(isLeft, field.Name())
				reached <- field.Name()
			}
		}
	}
	for range cap(reached) {
		select {
		case command := <-reached:
			c.logf(nil, "the first start has reached %s", command)
		case <-time.After(time.Minute):
			c.failf(plan.SetupFailed, "the first start has not reached %v", slices.Sorted(maps.Keys(isLeft)))
		}
		time.Sleep(rand.N(2 * (c.setup.DiskLatency + c.setup.LinkLatency))) // The command is lost, or is on some or all disks.
		first := rand.N(len(c.hosts))
		for i, h := range c.hosts {
			outage := 10 * time.Second // Meanwhile, the first host enters its recovery mode.
			if i == first {
				outage = time.Second
			}
			powerOn := h.powerOff()
			go func() {
				time.Sleep(outage)
				powerOn()
			}()
		}
	}
}

// runTokens changes a user's password, and then checks that the old token reads nothing.
func (c *clients) runTokens() {
	const user = "alice"
	for password := 0; ; password++ {
		c.sleep(rand.N(3 * time.Second))
		c.request(c.pickHost(), 10*time.Second, func(ctx context.Context, e *endpoint) {
			auth := pb.NewAuthClient(e)
			x := newExchange(e.host)
			_, err := auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: user, Password: "initial"})
			if err == nil || password == 0 && errors.Is(err, rpctypes.ErrGRPCUserAlreadyExist) {
				_, _ = auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: user, Role: "root"})
			}
			change := &pb.AuthUserChangePasswordRequest{Name: user, Password: fmt.Sprint("password", password)}
			if _, err := auth.UserChangePassword(ctx, change); err != nil {
				return
			}
			token := c.logIn(ctx, e, user, change.Password)
			time.Sleep(rand.N(time.Second))
			change.Password += "-changed"
			response, err := auth.UserChangePassword(ctx, change)
			if err == nil && token != "" && x.answeredBy(response.Header) {
				// etcd checks a token before the read waits for its index, so a follower may still accept it.
				for _, h := range filter(x.history.serving(), func(h *host) bool { return !h.runsEtcd() }) {
					go c.checkRevoked(token, h, x.history)
				}
			}
		})
	}
}

func (c *clients) checkRevoked(token string, h *host, history *history) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	x := newExchange(h)
	response, err := pb.NewKVClient(c.endpoint(h)).Range(withToken(ctx, token), &pb.RangeRequest{Key: []byte(markerKey)})
	if err == nil && x.answeredBy(response.Header) && x.history == history {
		c.failf(plan.AccessGranted, "%v has served a linearizable read with a revoked token", h)
	}
	c.count(plan.CheckedTokens)
}
