package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/cmd/internal/cli"
	"kvd/internal/config"
	"kvd/internal/member"
)

// credentialPrefix begins the path of a file that only the service can read.
const credentialPrefix = "credential:"

const (
	dialLimit = 5 * time.Second
	callLimit = 15 * time.Second
)

// clusterClient is a cluster that is reached by etcd's client.
type clusterClient struct{ client *clientv3.Client }

// connection are the flags with which a cluster is reached.
type connection struct{ cacert, cert, key, user string }

func (c *connection) add(flags *pflag.FlagSet) {
	flags.StringVar(&c.cacert, "cacert", "", "File with the CA certificates that the endpoints are verified against")
	flags.StringVar(&c.cert, "cert", "", "File with the TLS certificate for the endpoints")
	flags.StringVar(&c.key, "key", "", "File with the key of that certificate")
	flags.StringVar(&c.user, "user", "", "NAME[:PASSWORD] to log in with; a missing password is read from KVD_PASSWORD")
}

// dial connects to a cluster. Files that the flags do not name are those of own, a member's client port.
func (c *connection) dial(ctx context.Context, endpoints []string, own config.Certificates) (*clusterClient, error) {
	spec := &clientv3.ConfigSpec{Endpoints: endpoints, DialTimeout: dialLimit, Secure: &clientv3.SecureConfig{
		Cacert: c.cacert, Cert: c.cert, Key: c.key,
		InsecureTransport: true, // a socket speaks no TLS; https:// always does
	}}
	if slices.ContainsFunc(endpoints, func(e string) bool { return strings.HasPrefix(e, "https://") }) {
		spec.Secure.Cacert = cmp.Or(c.cacert, own.TrustedCAFile)
		// Without a certificate the client is accepted where none is required.
		if c.cert == "" && c.key == "" && (own.ClientCertAuth || !strings.HasPrefix(own.KeyFile, credentialPrefix)) {
			spec.Secure.Cert, spec.Secure.Key = own.CertFile, own.KeyFile
		}
	}
	for _, file := range []struct{ flag, path string }{{"--cacert", spec.Secure.Cacert}, {"--cert", spec.Secure.Cert}, {"--key", spec.Secure.Key}} {
		if strings.HasPrefix(file.path, credentialPrefix) {
			return nil, fmt.Errorf("connect to %s: %s is there for the service alone; name a file with %s", strings.Join(endpoints, ", "), file.path, file.flag)
		}
	}
	if c.user != "" {
		name, secret, given := strings.Cut(c.user, ":")
		if !given {
			secret = os.Getenv(passwordVariable)
		}
		spec.Auth = &clientv3.AuthConfig{Username: name, Password: secret}
	}
	cfg, err := clientv3.NewClientConfig(spec, zap.NewNop())
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", strings.Join(endpoints, ", "), err)
	}
	cfg.Context = ctx
	client, err := cli.Connect(*cfg)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", strings.Join(endpoints, ", "), err)
	}
	return &clusterClient{client}, nil
}

func (d *clusterClient) close() { d.client.Close() }

func (d *clusterClient) members(ctx context.Context) (member.ClusterID, []member.Member, error) {
	ctx, cancel := context.WithTimeout(ctx, callLimit)
	defer cancel()
	reply, err := d.client.MemberList(ctx)
	if err != nil {
		return 0, nil, err
	}
	var all []member.Member
	for _, m := range reply.Members {
		all = append(all, member.Member{
			ID: member.ID(m.ID), Name: m.Name, PeerURLs: m.PeerURLs, ClientURLs: m.ClientURLs, Learner: m.IsLearner,
		})
	}
	return member.ClusterID(reply.Header.GetClusterId()), all, nil
}

func (d *clusterClient) remove(ctx context.Context, id member.ID) error {
	ctx, cancel := context.WithTimeout(ctx, callLimit)
	defer cancel()
	_, err := d.client.MemberRemove(ctx, uint64(id))
	return err
}

func (d *clusterClient) add(ctx context.Context, peerURLs []string, learner bool) (member.ID, error) {
	ctx, cancel := context.WithTimeout(ctx, callLimit)
	defer cancel()
	add := d.client.MemberAdd
	if learner {
		add = d.client.MemberAddAsLearner
	}
	reply, err := add(ctx, peerURLs)
	if err != nil {
		return 0, err
	}
	return member.ID(reply.Member.GetID()), nil
}

func (d *clusterClient) disarm(ctx context.Context, id member.ID) (corrupt []member.ID, err error) {
	ctx, cancel := context.WithTimeout(ctx, callLimit)
	defer cancel()
	raised, err := d.client.AlarmList(ctx)
	if err != nil {
		return nil, err
	}
	for _, a := range raised.Alarms {
		switch {
		case a.Alarm != pb.AlarmType_CORRUPT:
		case member.ID(a.MemberID) == id:
			_, failed := d.client.AlarmDisarm(ctx, &clientv3.AlarmMember{MemberID: a.MemberID, Alarm: a.Alarm})
			err = errors.Join(err, failed)
		default:
			corrupt = append(corrupt, member.ID(a.MemberID))
		}
	}
	return corrupt, err
}
