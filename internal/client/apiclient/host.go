package apiclient

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/doctor"
	"kvd/internal/limit/usage"
)

// This file reaches the other members with the certificates of this host's member.

// PerEndpoint returns a function that selects the connector for an endpoint. If kvctl uses the local socket and --cert
// is not set, an https endpoint gets this host's certificate.
func (c *Connector) PerEndpoint() func(endpoint string) *Connector {
	files := sync.OnceValue(c.hostFiles)
	return func(endpoint string) *Connector {
		if c.Spec.Secure.Cert != "" || !strings.HasPrefix(endpoint, "https://") {
			return c
		}
		asHost := c.withCertificate(files().Certificate, files().Key, cmp.Or(c.Spec.Secure.Cacert, files().Authorities))
		if asHost != c && c.Spec.Auth == nil {
			asHost.interceptor = c.withCertificate(files().PeerCertificate, files().Key, files().PeerAuthorities).relayFor(endpoint)
		}
		return asHost
	}
}

// peerURLOf returns a peer URL of the member with a client URL, according to the local member, or "".
func (c *Connector) peerURLOf(ctx context.Context, endpoint string) string {
	local := c.viaSocket()
	client, err := local.Dial(zap.NewNop(), local.Spec.Endpoints[0])
	if err != nil {
		return ""
	}
	defer client.Close()
	list, _ := client.MemberList(ctx, clientv3.WithSerializable())
	for _, m := range (*pb.MemberListResponse)(list).GetMembers() {
		if slices.Contains(m.ClientURLs, endpoint) && len(m.PeerURLs) > 0 {
			return m.PeerURLs[0]
		}
	}
	return ""
}

// RelayEndpoint is the name of the peer endpoint that takes a RelayRequest and returns a RelayResponse.
const RelayEndpoint = "maintenance"

// RelayRequest is an RPC that a member runs as root.
type RelayRequest struct {
	Method  string `json:"method"`
	Message []byte `json:"message"`
}

// RelayResponse is the result of a RelayRequest.
type RelayResponse struct {
	Message []byte     `json:"message"`
	Code    codes.Code `json:"code"`
	Error   string     `json:"error"`
}

// IsRelayed reports whether an RPC may be relayed. These need the root role, and only the member concerned can serve them.
func IsRelayed(method string) bool {
	return slices.Contains([]string{
		pb.Maintenance_Defragment_FullMethodName, pb.Maintenance_HashKV_FullMethodName, pb.Maintenance_MoveLeader_FullMethodName,
		usage.Method,
	}, method)
}

// relayFor returns an interceptor that sends the requests that may be relayed to the peer port of the endpoint's member,
// because the host's certificate names no user at the client port. c must present the peer certificate.
func (c *Connector) relayFor(endpoint string) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, request, reply any, conn *grpc.ClientConn,
		invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		result, err := c.relay(ctx, endpoint, method, request.(proto.Message))
		switch {
		case errors.Is(err, errors.ErrUnsupported):
			return invoke(ctx, method, request, reply, conn, options...)
		case err != nil:
			return err
		case result.Code != codes.OK:
			return status.Error(result.Code, result.Error)
		}
		return proto.Unmarshal(result.Message, reply.(proto.Message))
	}
}

// relay returns errors.ErrUnsupported if the request has not run: it may not be relayed, the peer port is unreachable, or
// the member does not accept it, as etcd and kvd 1.15.0 do not.
func (c *Connector) relay(ctx context.Context, endpoint, method string, request proto.Message) (result RelayResponse, err error) {
	if !IsRelayed(method) {
		return result, errors.ErrUnsupported
	}
	probe, cancel := context.WithTimeout(ctx, c.Timeout/2) // The request may have no deadline, or need the rest of it.
	defer cancel()
	url := c.peerURLOf(probe, endpoint)
	if !strings.HasPrefix(url, "https://") || c.CheckReachable(probe, url) != nil {
		return result, errors.ErrUnsupported
	}
	message, err := proto.Marshal(request)
	if err != nil {
		return result, err
	}
	body, err := json.Marshal(RelayRequest{method, message})
	if err != nil {
		return result, err
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, url+"/kvd/authority/"+RelayEndpoint, bytes.NewReader(body))
	if err != nil {
		return result, err
	}
	resp, err := c.Do(url, r)
	if err != nil && doctor.RejectedHandshake.In(err.Error()) { // TLS 1.3 reports that only with the first response.
		return result, errors.ErrUnsupported
	} else if err != nil {
		return result, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return result, errors.ErrUnsupported
	}
	err = json.NewDecoder(io.LimitReader(resp.Body, maxLocalResponseBytes)).Decode(&result)
	return result, err
}

// HostFiles holds the paths of the certificates and key with which this host connects to other
// members. The field names are those of the local API's JSON response.
type HostFiles struct {
	Key                              string
	Certificate, Authorities         string // for client ports
	PeerCertificate, PeerAuthorities string // for peer ports
}

// hostFiles asks the local member for the paths of its TLS files. It returns empty paths if the
// connector does not use the local socket or the request fails.
func (c *Connector) hostFiles() (files HostFiles) {
	if _, given := c.GivenSocket(); !given && !c.UseLocal {
		return HostFiles{}
	}
	ctx, cancel := c.Context()
	defer cancel()
	status, body, err := AskLocal(ctx, c.Socket(), http.MethodGet, "/files", nil)
	if err != nil || status != http.StatusOK || json.Unmarshal(body, &files) != nil {
		return HostFiles{}
	}
	return files
}

// withCertificate returns a copy of the connector that presents the given certificate. It returns c
// itself if the certificate cannot be read.
func (c *Connector) withCertificate(certificate, key, caFile string) *Connector {
	if _, err := doctor.ReadValidity(certificate); err != nil {
		return c
	}
	other := *c
	other.Spec = c.Spec.Clone()
	other.Spec.Secure.Cert = certificate
	other.Spec.Secure.Key = key
	other.Spec.Secure.Cacert = caFile
	return &other
}

// asPeer returns a connector that connects to peer ports with this host's peer certificate. It
// returns c itself if that certificate is unavailable.
func (c *Connector) asPeer() *Connector {
	files := c.hostFiles()
	return c.withCertificate(files.PeerCertificate, files.Key, files.PeerAuthorities)
}
