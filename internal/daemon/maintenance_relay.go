package daemon

import (
	"errors"
	"net"
	"net/http"
	"net/netip"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"kvd/internal/client/apiclient"
	"kvd/internal/pki"
	"kvd/internal/state/auth"
	"kvd/internal/state/member"
	"kvd/internal/transport/rpc"
)

// relayMaintenance returns the peer endpoint that runs a maintenance request as root, for kvctl on a member's host.
//
// It requires the peer certificate of a current member, and so grants nothing new: that certificate already lets its
// holder read all data and propose any entry. The host's certificate for client ports would not do, because an
// operator may have given it to a proxy.
func relayMaintenance(
	local grpc.ClientConnInterface, isMember func(member.ID) bool,
) func(*http.Request, apiclient.RelayRequest) (any, error) {
	return func(r *http.Request, q apiclient.RelayRequest) (any, error) {
		id := pki.MemberOf(r.TLS.PeerCertificates[0])
		if len(r.TLS.VerifiedChains) == 0 || !isMember(id) || !apiclient.IsRelayed(q.Method) {
			return nil, errors.New("this endpoint serves only maintenance requests from members")
		}
		from, _ := netip.ParseAddrPort(r.RemoteAddr) // It is only for the audit log.
		ctx := grpcpeer.NewContext(rpc.WithLocalUser(r.Context(), auth.Root), &grpcpeer.Peer{Addr: net.TCPAddrFromAddrPort(from)})
		var request, reply emptypb.Empty // They keep all fields as unknown ones.
		if err := proto.Unmarshal(q.Message, &request); err != nil {
			return nil, err
		}
		result := status.Convert(local.Invoke(ctx, q.Method, &request, &reply))
		return apiclient.RelayResponse{Message: reply.ProtoReflect().GetUnknown(), Code: result.Code(), Error: result.Message()}, nil
	}
}
