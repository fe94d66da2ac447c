package state

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/internal/wire"
)

// ErrV2 says that a log holds keys of the v2 API.
var ErrV2 = errors.New("etcd's v2 API, which kvd does not have, nor etcd from 3.6 on; start the etcd that wrote it, change the programs " +
	"that use that API over to v3 (Patroni: etcd3), then take 'etcdctl snapshot save' and restore that into an empty directory " +
	"with 'kvd snapshot restore'; keys of the v2 API are in no snapshot")

// Legacy is a request of the v2 API. etcd up to 3.5 put two of them into the log: a
// member's attributes and the cluster's version. They have no effect, since later
// versions write both again, as commands.
type Legacy struct {
	ID                  uint64
	Method, Path, Value string
}

// Decode reads a normal entry of the log: a command, or one of the two legacy requests.
// It returns an error for anything else. Byte fields may alias data.
func Decode(data []byte) (*Request, *Legacy, error) {
	r, err := decodeFast(data, &Request{}, requestFields)
	if err == nil {
		return r, nil, nil
	}
	// The path of a legacy request begins with a slash, so that it never decodes as a command.
	switch l, ok := decodeLegacy(data); {
	case ok && l.known():
		return nil, l, nil
	case ok && slices.Contains([]string{"PUT", "POST", "DELETE", "QGET", "SYNC"}, l.Method):
		return nil, nil, fmt.Errorf("it is a request (%s %q) of %w", l.Method, l.Path, ErrV2)
	}
	return nil, nil, err
}

// known accepts exactly the two requests that etcd 3.7.4 accepts. Otherwise members would
// apply the same entry differently.
func (l *Legacy) known() bool {
	ofMember := strings.Contains(l.Path, "/members/")
	return l.Method == "PUT" &&
		(ofMember && strings.HasSuffix(l.Path, "/attributes") || !ofMember && strings.HasSuffix(l.Path, "/version"))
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
