package state

import (
	"encoding/json"
	"errors"
	"fmt"
	"path"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"

	"kvd/internal/base/wire"
	"kvd/internal/state/member"
)

// ErrV2 indicates that the Raft log or a Raft snapshot contains data of etcd's v2 API.
var ErrV2 = errors.New("etcd's v2 API, which neither kvd nor etcd 3.6 and later supports; " +
	"start the etcd version that wrote it, switch the clients that use that API to v3 (Patroni: etcd3), " +
	"then run 'etcdctl snapshot save' and restore the snapshot into an empty directory " +
	"with 'kvd snapshot restore'; snapshots do not include v2 keys")

// Legacy is a request of the v2 API. etcd up to 3.5 writes two such requests to the Raft log: one
// sets a member's attributes, and one sets the cluster version.
type Legacy struct {
	ID                  uint64
	Method, Path, Value string
}

// Decode decodes a normal Raft log entry, which is either a command or one of the two legacy
// requests. For a legacy request, it returns both that request and the equivalent command. It
// returns an error for anything else. Byte fields may alias data.
func Decode(data []byte) (*Request, *Legacy, error) { return new(Slot).Decode(data) }

// Decode is like the function Decode, but the command is valid only until the slot is used again.
func (s *Slot) Decode(data []byte) (*Request, *Legacy, error) {
	*s = Slot{}
	r, err := decodeFast(data, &s.request, s.requestFields)
	if err == nil {
		return r, nil, nil
	}
	// A legacy request never decodes as a command, because its path begins with a slash.
	l, ok := decodeLegacy(data)
	if !ok || !slices.Contains([]string{"PUT", "POST", "DELETE", "QGET", "SYNC"}, l.Method) {
		r = &Request{}
		if decodeAnyStrings(data, r.ProtoReflect()) == nil {
			return r, nil, nil
		}
		return nil, nil, err
	}
	if r := l.command(); r != nil {
		return r, l, nil
	}
	return nil, nil, fmt.Errorf("it is a request (%s %q) of %w", l.Method, l.Path, ErrV2)
}

// command returns the command that has the same effect as l, or nil if there is none. It matches
// whole paths rather than suffixes, because a client's v2 key, such as /1/app/version, can have the
// same suffix as one of etcd's own paths.
func (l *Legacy) command() *Request {
	if l.Method != "PUT" {
		return nil
	}
	header := &pb.RequestHeader{ID: l.ID}
	if l.Path == "/0/version" {
		return &Request{Header: header, ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: l.Value}}
	}
	id, err := member.ParseID(path.Base(path.Dir(l.Path)))
	if err != nil || l.Path != "/0/members/"+id.String()+"/attributes" {
		return nil
	}
	var m member.Member
	if json.Unmarshal([]byte(l.Value), &m) != nil {
		return nil
	}
	return &Request{Header: header, ClusterMemberAttrSet: &membershippb.ClusterMemberAttrSetRequest{
		Member_ID:        uint64(id),
		MemberAttributes: &membershippb.Attributes{Name: m.Name, ClientUrls: m.ClientURLs},
	}}
}

func decodeLegacy(b []byte) (l *Legacy, ok bool) {
	l = &Legacy{}
	r := wire.Read(b)
	for r.Next() {
		switch {
		case r.IsVarint(1):
			l.ID = r.Uint
		case r.IsBytes(2):
			l.Method = string(r.Bytes)
		case r.IsBytes(3):
			l.Path = string(r.Bytes)
		case r.IsBytes(4):
			l.Value = string(r.Bytes)
		case r.Num <= 4:
			return nil, false
		}
	}
	return l, r.Err() == nil
}
