package backup

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/entries"
	"kvd/internal/state"
	"kvd/internal/wire"
)

// fieldAuthenticate is the field of a state.Request that has a login.
const fieldAuthenticate = 1012

// redact returns an encoded entry as a backup has it: of a login only the user's name is left. Its
// token and the key that signed it would let a reader of the backup into the running cluster, and
// a restored cluster needs neither. Other entries are returned as they are.
func redact(encoded []byte) []byte {
	var slot entries.Slot
	e, err := slot.Parse(encoded)
	if err != nil || e.GetType() != raftpb.EntryNormal || !isLogin(e) {
		return encoded
	}
	var request state.Request
	if proto.Unmarshal(e.GetData(), &request) != nil || request.Authenticate == nil {
		return encoded // members did not apply it as a login either
	}
	request.Authenticate = &pb.InternalAuthenticateRequest{Name: request.Authenticate.GetName()}
	data, err := proto.Marshal(&request)
	if err != nil {
		panic(fmt.Sprintf("backup: entry %d was decoded, and cannot be encoded: %v", e.GetIndex(), err))
	}
	return entries.Append(nil, &raftpb.Entry{Term: new(e.GetTerm()), Index: new(e.GetIndex()), Data: data})
}

func isLogin(e *raftpb.Entry) bool { return wire.Find(e.GetData(), fieldAuthenticate).Num != 0 }

// entryDigest is the same for an entry of the log and for that entry in any part, redacted or not.
func entryDigest(key *Key, encoded []byte) string { return digestOf(key, redact(encoded)) }
