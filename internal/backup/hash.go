package backup

import (
	"context"
	"errors"
	"slices"
)

// KeysHash is the hash of a cluster's keys, as the HashKV RPC reports it.
type KeysHash struct {
	Revision  int64  `json:"revision"`
	Compacted int64  `json:"compacted"`
	Hash      uint32 `json:"hash"`
}

// ErrNoHash indicates that a backup cannot be verified yet.
var ErrNoHash = errors.New("the cluster has not uploaded a hash to compare the backup with; " +
	"the leader uploads one within minutes of the first snapshot, and then once a day")

// NewestHash returns the newest hash that the cluster has uploaded. It returns ErrNoHash if there
// is no hash, or if the newest one is older than every snapshot of its generation.
func (h *History) NewestHash(ctx context.Context) (Object, KeysHash, error) {
	for i := range h.Generations {
		g := &h.Generations[i]
		if err := h.DropStrays(ctx, g); err != nil {
			return Object{}, KeysHash{}, err
		}
		end, _ := g.Newest()
		for _, obj := range slices.Backward(g.Hashes) {
			if len(g.Snapshots) == 0 {
				break
			}
			if obj.Last < g.Snapshots[0].Last {
				return obj, KeysHash{}, ErrNoHash
			}
			header, err := h.Archive.ReadHeader(ctx, obj)
			switch damage := DamageOf(err); {
			case damage != nil && obj.Last > end.Last:
				h.Strays = append(h.Strays, damage)
			case err != nil:
				return obj, KeysHash{}, err
			case header.Hash == nil:
				return obj, KeysHash{}, &DamagedError{obj, "its header lacks the hash"}
			default:
				return obj, *header.Hash, nil
			}
		}
	}
	return Object{}, KeysHash{}, ErrNoHash
}
