package backup

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/state"
	"kvd/internal/storage/entries"
)

// fieldAuthenticate is the protobuf field number of state.Request.Authenticate.
const fieldAuthenticate = 1012

// redact reduces a login entry to the user's name, and returns other entries unchanged. The login's
// token and signing key would give anyone who reads the backup access to the running cluster, and a
// restored cluster needs neither.
func redact(encoded []byte) []byte {
	var slot entries.Slot
	e, err := slot.Parse(encoded)
	if err != nil || e.GetType() != raftpb.EntryNormal || !isLogin(e) {
		return encoded
	}
	var request state.Request
	if proto.Unmarshal(e.GetData(), &request) != nil || request.Authenticate == nil {
		return encoded // the members did not apply it as a login either
	}
	request.Authenticate = &pb.InternalAuthenticateRequest{Name: request.Authenticate.GetName()}
	data, err := proto.Marshal(&request)
	if err != nil {
		panic(fmt.Sprintf("backup: cannot re-encode entry %d: %v", e.GetIndex(), err))
	}
	return entries.Append(nil, &raftpb.Entry{Term: new(e.GetTerm()), Index: new(e.GetIndex()), Data: data})
}

func isLogin(e *raftpb.Entry) bool { return wire.Find(e.GetData(), fieldAuthenticate).Num != 0 }

// EntryDigest returns a digest that is the same for an entry before and after redaction.
func EntryDigest(key *Key, encoded []byte) string { return DigestOf(key, redact(encoded)) }
