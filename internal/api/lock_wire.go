package api

import (
	"errors"

	"kvd/internal/base/wire"
	"kvd/internal/state"
)

// The messages of the Election and Lock services. Their generated code is in etcd's server module,
// which kvd does not import, so they are encoded and decoded here by field number.

type (
	lockRequest struct {
		name  []byte
		lease int64
	}
	unlockRequest   struct{ key []byte }
	campaignRequest struct {
		name  []byte
		lease int64
		value []byte
	}
	proclaimRequest struct {
		leader *leaderKey
		value  []byte
	}
	leaderRequest struct{ name []byte }
	resignRequest struct{ leader *leaderKey }
	// leaderKey is the LeaderKey message, which identifies the key of an election's leader.
	leaderKey struct {
		name, key  []byte
		rev, lease int64
	}
)

func decodeLock(b []byte) (r lockRequest, err error) {
	err = decodeFields(b, &r.name, &r.lease)
	return r, err
}

func decodeUnlock(b []byte) (r unlockRequest, err error) {
	err = decodeFields(b, &r.key)
	return r, err
}

func decodeCampaign(b []byte) (r campaignRequest, err error) {
	err = decodeFields(b, &r.name, &r.lease, &r.value)
	return r, err
}

func decodeProclaim(b []byte) (r proclaimRequest, err error) {
	err = decodeFields(b, &r.leader, &r.value)
	return r, err
}

func decodeLeader(b []byte) (r leaderRequest, err error) {
	err = decodeFields(b, &r.name)
	return r, err
}

func decodeResign(b []byte) (r resignRequest, err error) {
	err = decodeFields(b, &r.leader)
	return r, err
}

var errFieldNumber = errors.New("invalid field number")

// decodeFields decodes a message whose fields are numbered from 1. Each element of fields is a
// *[]byte, *int64 or **leaderKey, or nil to skip the field. Unknown fields and fields with an
// unexpected wire type are skipped.
func decodeFields(b []byte, fields ...any) error {
	r := wire.Read(b)
	for r.Next() {
		if !r.Num.IsValid() { // Package proto also rejects this.
			return errFieldNumber
		}
		if int(r.Num) > len(fields) {
			continue
		}
		if err := decodeField(fields[r.Num-1], r.Field); err != nil {
			return err
		}
	}
	return r.Err()
}

func decodeField(field any, f wire.Field) error {
	switch to := field.(type) {
	case *int64:
		if f.Type == wire.Varint {
			*to = int64(f.Uint)
		}
	case *[]byte:
		if f.Type == wire.Bytes {
			*to = f.Bytes
		}
	case **leaderKey:
		if f.Type != wire.Bytes {
			return nil
		}
		if *to == nil { // Protobuf merges repeated occurrences of a message field.
			*to = &leaderKey{}
		}
		k := *to
		return decodeFields(f.Bytes, &k.name, &k.key, &k.rev, &k.lease)
	}
	return nil
}

type (
	// headerReply is a response that contains only a header.
	headerReply struct{}
	lockReply   struct{ key string }
	// campaignReply is a CampaignResponse.
	campaignReply struct{ leader leaderKey }
	// leaderReply is a LeaderResponse that wraps an encoded key-value pair.
	leaderReply struct{ kv []byte }
)

func (headerReply) AppendTo(b []byte, h state.Header) []byte { return appendHeader(b, h) }

func (r lockReply) AppendTo(b []byte, h state.Header) []byte {
	return wire.AppendNonEmpty(appendHeader(b, h), 2, r.key)
}

func (r campaignReply) AppendTo(b []byte, h state.Header) []byte {
	k := wire.AppendNonEmpty(nil, 1, r.leader.name)
	k = wire.AppendNonEmpty(k, 2, r.leader.key)
	k = wire.AppendInt(k, 3, uint64(r.leader.rev))
	k = wire.AppendInt(k, 4, uint64(r.leader.lease))
	return wire.AppendNonEmpty(appendHeader(b, h), 2, k)
}

func (r leaderReply) AppendTo(b []byte, h state.Header) []byte {
	return wire.AppendNonEmpty(appendHeader(b, h), 2, r.kv)
}
