// Package memberlist reads a cluster's member list through the API, in the types of package member.
//
// It is separate from apiclient because package member links the storage engine, which kvctl must not.
package memberlist

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/client/apiclient"
	"kvd/internal/state/member"
)

// Fetch returns the ID and the members of a cluster. The request needs quorum.
func Fetch(ctx context.Context, client *clientv3.Client) (member.ClusterID, []member.Member, error) {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	reply, err := client.MemberList(ctx)
	if err != nil {
		return 0, nil, err
	}
	return member.ClusterID(reply.Header.GetClusterId()), Convert(reply.Members), nil
}

// Convert returns the members in a response.
func Convert(members []*pb.Member) (all []member.Member) {
	for _, m := range members {
		all = append(all, member.Member{
			ID: member.ID(m.ID), Name: m.Name, PeerURLs: m.PeerURLs, ClientURLs: m.ClientURLs, Learner: m.IsLearner,
		})
	}
	return all
}
