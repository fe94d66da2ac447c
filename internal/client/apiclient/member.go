package apiclient

import (
	"context"
	"errors"
	"slices"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/cluster/restart/rolling"
)

// UnknownNameError means that an argument is neither a valid ID nor the name of a member. Its text
// is that of the error from parsing the ID.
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
