package lease

import (
	"encoding/binary"
	"errors"
	"fmt"

	"kvd/internal/base/wire"
)

// Fields of leasepb.Lease, the value of a lease's row.
const (
	fieldID        wire.Number = 1
	fieldTTL       wire.Number = 2
	fieldRemaining wire.Number = 3
)

// encode returns a lease's row, in one allocation.
func (l Lease) encode() (key, value []byte) {
	const idBytes = 8
	b := make([]byte, 0, idBytes+3*(1+binary.MaxVarintLen64))
	b = binary.BigEndian.AppendUint64(b, uint64(l.ID))
	b = wire.AppendInt(b, fieldID, uint64(l.ID))
	b = wire.AppendInt(b, fieldTTL, uint64(l.TTL))
	b = wire.AppendInt(b, fieldRemaining, uint64(l.Remaining))
	return b[:idBytes:idBytes], b[idBytes:]
}

// decode decodes a row that encode or etcd wrote. It skips unknown fields.
func decode(b []byte) (Lease, error) {
	var l Lease
	r := wire.Read(b)
	for r.Next() {
		switch {
		case r.IsVarint(fieldID):
			l.ID = ID(r.Uint)
		case r.IsVarint(fieldTTL):
			l.TTL = int64(r.Uint)
		case r.IsVarint(fieldRemaining):
			l.Remaining = int64(r.Uint)
		}
	}
	if err := r.Err(); err != nil {
		return Lease{}, fmt.Errorf("the row is damaged: %w", err)
	}
	if l.ID == 0 {
		return Lease{}, errors.New("the row is damaged: it has no lease ID")
	}
	return l, nil
}
