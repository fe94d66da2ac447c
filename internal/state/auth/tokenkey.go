package auth

import (
	"encoding/binary"
	"fmt"
	"time"

	"kvd/internal/storage/store"
)

// TokenKey is a secret that all members share, so that each member can verify the tokens that the
// others issue. Backups and snapshots omit it. Because it is stored on every member's disk, it is
// rotated periodically.
type TokenKey struct {
	Made   time.Time // whole seconds
	Secret [32]byte
}

// The row that holds the token keys, newest first. etcd reads the rows of this bucket only by name,
// so etcd members ignore it.
const (
	tokenKeysRow       = "kvd_token_keys"
	tokenKeySize       = 8 + 32
	tokenKeysKept      = 2
	emptyTokenKeysSize = 8 // a row without keys holds only the time of the last key
)

// IsTokenKeyRow reports whether the given row holds the token keys. A database without that row is
// valid, because the next login creates a key.
func IsTokenKeyRow(bucket store.Bucket, key []byte) bool {
	return bucket == store.Meta && string(key) == tokenKeysRow
}

// HasTokenKeyRow reports whether a database has the token key row. It reads the row with the given
// function. Once a key has been stored, the row is never deleted.
func HasTokenKeyRow(value func(bucket store.Bucket, key []byte) []byte) bool {
	return value(store.Meta, []byte(tokenKeysRow)) != nil
}

// Encode returns the key as it is stored and sent.
func (k TokenKey) Encode() []byte {
	return append(binary.BigEndian.AppendUint64(nil, uint64(k.Made.Unix())), k.Secret[:]...)
}

// DecodeTokenKey decodes the output of Encode.
func DecodeTokenKey(b []byte) (k TokenKey, ok bool) {
	if len(b) != tokenKeySize {
		return k, false
	}
	k.Made = time.Unix(int64(binary.BigEndian.Uint64(b)), 0)
	copy(k.Secret[:], b[8:])
	return k, true
}

func (us *Users) loadTokenKeys(r store.Reader) error {
	row := r.Value(store.Meta, []byte(tokenKeysRow))
	if len(row) == emptyTokenKeysSize {
		us.minKeyTime = int64(binary.BigEndian.Uint64(row))
		return nil
	}
	for ; len(row) >= tokenKeySize; row = row[tokenKeySize:] {
		k, _ := DecodeTokenKey(row[:tokenKeySize])
		us.current.keys = append(us.current.keys, k)
	}
	if len(row) > 0 {
		return fmt.Errorf("load auth: row %s has %d trailing bytes", tokenKeysRow, len(row))
	}
	return nil
}

// OfferKey adds a key if it is newer than all known keys.
func (us *Users) OfferKey(k TokenKey, rows *store.Batch) {
	newest := us.minKeyTime
	if len(us.current.keys) > 0 {
		newest = us.current.keys[0].Made.Unix()
	}
	if k.Made.Unix() <= newest {
		return
	}
	keys := append([]TokenKey{k}, us.current.keys...)
	us.current.keys = keys[:min(len(keys), tokenKeysKept)]
	us.lastView = nil
	var row []byte
	for _, k := range us.current.keys {
		row = append(row, k.Encode()...)
	}
	rows.Put(store.Meta, []byte(tokenKeysRow), row)
}

// dropKeys removes the keys, which invalidates all tokens. OfferKey will not accept any
// of them again.
func (us *Users) dropKeys(rows *store.Batch) {
	if len(us.current.keys) == 0 {
		return
	}
	us.minKeyTime = us.current.keys[0].Made.Unix()
	us.current.keys = nil
	rows.Put(store.Meta, []byte(tokenKeysRow), binary.BigEndian.AppendUint64(nil, uint64(us.minKeyTime)))
}

// TokenKeys returns the token keys, newest first. The caller must not modify them.
func (v *View) TokenKeys() []TokenKey { return v.keys }
