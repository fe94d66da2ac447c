package proxy

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/base/clock"
	"kvd/internal/proxy/leasing"
)

const (
	registerRetry   = time.Second     // minimum time between registration attempts
	registerTimeout = 5 * time.Second // timeout of the registration requests
)

// Registration configures the key under which a proxy registers itself, so that clients can
// discover it. The key is deleted when the proxy stops.
type Registration struct {
	Prefix  string        // prefix of the registration keys; "" disables registration
	Address string        // host:port at which clients reach this proxy
	TTL     time.Duration // how long the key outlives a failed proxy, in whole seconds
}

// registrationRecord is the value of a registration key, in the format that etcd's resolver reads.
type registrationRecord struct {
	Op       int
	Addr     string
	Metadata string // a JSON-encoded registrationMetadata
}

type registrationMetadata struct {
	Name string `json:"name"`
}

func (r Registration) key() []byte { return []byte(r.Prefix + "/" + r.Address) }

func (r Registration) value() ([]byte, error) {
	host, err := os.Hostname()
	if err != nil {
		return nil, err
	}
	metadata, err := json.Marshal(registrationMetadata{host})
	if err != nil {
		return nil, err
	}
	return json.Marshal(registrationRecord{Addr: r.Address, Metadata: string(metadata)})
}

// run keeps the proxy registered until ctx is done, and then deletes the registration.
func (r Registration) run(ctx context.Context, conn grpc.ClientConnInterface, log *slog.Logger) {
	logged := "" // the last logged error, to suppress repeats
	for ctx.Err() == nil {
		began := time.Now()
		err := r.register(ctx, conn, log)
		if time.Since(began) > r.TTL { // the registration succeeded for a while
			logged = ""
		}
		if ctx.Err() == nil && err.Error() != logged {
			logged = err.Error()
			log.Warn("failed to register this proxy; retrying", "prefix", r.Prefix, "error", err)
		}
		_ = clock.Sleep(ctx, registerRetry)
	}
}

// register writes the registration key with a lease, and renews the lease until it expires or ctx
// is done.
func (r Registration) register(ctx context.Context, conn grpc.ClientConnInterface, log *slog.Logger) error {
	limited, cancel := context.WithTimeout(ctx, registerTimeout)
	defer cancel()
	leases := pb.NewLeaseClient(conn)
	renewed := time.Now()
	lease, err := leases.LeaseGrant(limited, &pb.LeaseGrantRequest{TTL: int64(r.TTL / time.Second)})
	if err != nil {
		return err
	}
	defer func() {
		limited, cancel := context.WithTimeout(context.WithoutCancel(ctx), registerTimeout)
		defer cancel()
		if _, err := leases.LeaseRevoke(limited, &pb.LeaseRevokeRequest{ID: lease.ID}); err != nil {
			log.Debug("failed to revoke the registration lease; leaving it to expire", "error", err)
		}
	}()
	value, err := r.value()
	if err != nil {
		return err
	}
	if _, err := pb.NewKVClient(conn).Put(limited, &pb.PutRequest{Key: r.key(), Value: value, Lease: lease.ID}); err != nil {
		return err
	}
	log.Info("registered this proxy", "key", string(r.key()), "lease-ttl", r.TTL)
	for range clock.Every(ctx, r.TTL/3) {
		sent := time.Now()
		switch err := leasing.Renew(ctx, leases, lease.ID, r.TTL/3); {
		case err == nil:
			renewed = sent
		// Give up only if the lease has expired. Until then, a later renewal may still succeed.
		case errors.Is(err, leasing.ErrExpired), time.Since(renewed) > r.TTL:
			return err
		}
	}
	return ctx.Err()
}

// listAsMembers builds a MemberList response from the registered proxies, so that clients that sync
// their endpoints keep using proxies. The caller must have permission to read the registration
// keys.
func (r Registration) listAsMembers(ctx context.Context, conn grpc.ClientConnInterface) (*pb.MemberListResponse, error) {
	prefix := namespace(r.Prefix + "/")
	registered, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: prefix, RangeEnd: prefix.end()})
	if err != nil {
		return nil, err
	}
	resp := &pb.MemberListResponse{Header: registered.Header}
	for _, kv := range registered.Kvs {
		var one registrationRecord
		var m registrationMetadata
		if json.Unmarshal(kv.Value, &one) != nil || one.Addr == "" {
			continue // not a proxy registration
		}
		_ = json.Unmarshal([]byte(one.Metadata), &m) // the name is optional
		resp.Members = append(resp.Members, &pb.Member{Name: m.Name, ClientURLs: []string{one.Addr}})
	}
	return resp, nil
}
