package apiclient

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"kvd/internal/base/etcdversion"
	"kvd/internal/replica/rolling"
)

// UnknownNameError means that an argument is neither a valid ID nor the name of a member. Its text
// is the same as the error from parsing the ID.
type UnknownNameError struct {
	error
	Name string
}

// MemberID resolves word, a hexadecimal member ID or a member name, to an ID. Names such as "a" and
// "db1" are also valid IDs. In that case, a member with that ID takes precedence over a member with
// that name.
func MemberID(ctx context.Context, c *clientv3.Client, word string) (uint64, error) {
	var opts []clientv3.OpOption
	if _, err := strconv.ParseUint(word, 16, 64); err == nil {
		opts = append(opts, clientv3.WithSerializable()) // resolving an ID must work without quorum
	}
	m, err := FindMember(ctx, c, word, opts...)
	return m.GetID(), err
}

// FindMember is like MemberID, but requests the member list with opts and returns the member. For an
// ID that is not in the list, only the ID is set.
func FindMember(ctx context.Context, c *clientv3.Client, word string, opts ...clientv3.OpOption) (*pb.Member, error) {
	id, err := strconv.ParseUint(word, 16, 64)
	list, listErr := c.MemberList(ctx, opts...)
	switch {
	case errors.Is(listErr, context.DeadlineExceeded):
		return nil, listErr
	case listErr != nil:
		return &pb.Member{ID: id}, err
	}
	var named []*pb.Member
	for _, m := range list.Members {
		if err == nil && m.GetID() == id {
			return m, nil
		}
		if m.GetName() == word && word != "" {
			named = append(named, m)
		}
	}
	if len(named) == 1 {
		return named[0], nil
	}
	if err != nil && len(named) == 0 {
		return nil, UnknownNameError{err, word}
	}
	return &pb.Member{ID: id}, err
}

// ClientURLs returns the URLs to give to clients, which are those of all members except tie-breakers
// and spares. states supplies the members' roles. If only tie-breakers and spares have URLs, it
// returns theirs.
func ClientURLs(members []*pb.Member, states []rolling.Member) (urls []string) {
	var omitted []string
	for _, m := range members {
		if slices.ContainsFunc(states, func(state rolling.Member) bool {
			if state.ID != m.GetID() || state.Role == nil {
				return false
			}
			return state.Role.Priority == 0 || state.Role.Spare && m.GetIsLearner()
		}) {
			omitted = append(omitted, m.GetClientURLs()...)
		} else {
			urls = append(urls, m.GetClientURLs()...)
		}
	}
	if len(urls) == 0 {
		return omitted
	}
	return urls
}

// Health is the result of a health check. Its JSON form and its texts are those of etcdctl.
type Health struct {
	Endpoint string `json:"endpoint"`
	Healthy  bool   `json:"health"`
	Took     string `json:"took"`
	Error    string `json:"error,omitempty"`
	Err      error  `json:"-"` // the cause behind Error; nil if the endpoint is healthy

	isCorrupt bool // one of the alarms is CORRUPT
}

// CheckHealth checks the endpoint that c is connected to with a linearizable read, and then looks for
// alarms. A successful read proves that the cluster has a leader, and so does a permission error.
func CheckHealth(ctx context.Context, c *clientv3.Client, endpoint string) Health {
	h := Health{Endpoint: endpoint}
	start := time.Now()
	_, err := c.Get(ctx, "health")
	h.Took = time.Since(start).String()
	if err != nil && !errors.Is(err, rpctypes.ErrPermissionDenied) {
		h.Error = err.Error()
		h.Err = err
		return h
	}
	alarms, err := c.AlarmList(ctx)
	switch {
	case err != nil:
		h.Error = "Unable to fetch the alarm list"
		h.Err = err
	case len(alarms.Alarms) > 0:
		h.Error = "Active Alarm(s): "
		for _, a := range alarms.Alarms {
			word := "UNKNOWN"
			h.Err = errors.New("an alarm")
			switch kind := a.GetAlarm(); kind {
			case pb.AlarmType_NOSPACE:
				word = kind.String()
				h.Err = rpctypes.ErrNoSpace
			case pb.AlarmType_CORRUPT:
				word = kind.String()
				h.Err = rpctypes.ErrCorrupt
				h.isCorrupt = true
			}
			h.Error += word + " "
		}
	default:
		h.Healthy = true
	}
	return h
}

// SnapshotSource returns the first endpoint whose data is current. It tolerates the NOSPACE alarm
// but not CORRUPT, during which the operator has to choose.
func (c *Connector) SnapshotSource() (string, error) {
	probe := *c
	probe.Timeout = min(c.Timeout, time.Minute) // A longer timeout is meant for the download.
	var errs []error
	for _, endpoint := range c.Spec.Endpoints {
		err := probe.checkSnapshotSource(endpoint)
		if err == nil {
			return endpoint, nil
		}
		errs = append(errs, fmt.Errorf("%s: %w", endpoint, err))
	}
	return "", errors.Join(errs...)
}

func (c *Connector) checkSnapshotSource(endpoint string) error {
	client, err := c.Dial(zap.New(c.LastWarning), endpoint)
	if err != nil {
		return err
	}
	defer client.Close()
	if err := c.AwaitConnection(client); err != nil {
		return err
	}
	ctx, cancel := c.Context()
	defer cancel()
	switch h := CheckHealth(ctx, client, endpoint); {
	case h.isCorrupt:
		return fmt.Errorf("the CORRUPT alarm is active: %w", rpctypes.ErrCorrupt)
	case errors.Is(h.Err, rpctypes.ErrNoSpace):
		return nil
	default:
		return h.Err
	}
}

// RaiseVersion raises a cluster version that kvd has held back to allow a rollback to etcd. A dry
// run only checks that this is possible.
func RaiseVersion(ctx context.Context, c *clientv3.Client, dryRun bool) (change etcdversion.Change, err error) {
	var reply wrapperspb.BytesValue
	err = c.ActiveConnection().Invoke(ctx, etcdversion.RaiseMethod, wrapperspb.Bool(dryRun), &reply, grpc.WaitForReady(true))
	switch status.Code(err) {
	case codes.OK:
		return change, json.Unmarshal(reply.Value, &change)
	case codes.Unimplemented:
		return change, errors.New("the server runs etcd, and cannot raise the cluster version on request; replace it first")
	case codes.FailedPrecondition:
		return change, errors.New(status.Convert(err).Message())
	}
	return change, clientv3.ContextError(ctx, err)
}
