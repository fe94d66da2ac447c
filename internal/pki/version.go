package pki

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
)

// version orders the copies of the keys on different signers. The fields are compared in
// declaration order, so a rotation always wins over a concurrent change of another kind. The zero
// value is older than any keys.
type version struct {
	Generation    int64  `json:"generation"`
	Progress      int    `json:"progress"`
	Revision      int64  `json:"revision"`
	SignerChanges int64  `json:"appointments"`
	Sum           string `json:"sum"` // breaks ties between concurrent changes
}

func (v version) compare(other version) int {
	return cmp.Or(
		cmp.Compare(v.Generation, other.Generation),
		cmp.Compare(v.Progress, other.Progress),
		cmp.Compare(v.Revision, other.Revision),
		cmp.Compare(v.SignerChanges, other.SignerChanges),
		cmp.Compare(v.Sum, other.Sum),
	)
}

// version returns the version of the keys. Two signers that have made the same change get the same
// version, whether or not they seal the keys.
func (k *keys) version() version {
	return version{k.generation, k.progress(), k.revision, k.signerChanges, sumOf(k.publicText())}
}

// progress returns a number that increases with each step of a rotation.
func (k *keys) progress() int {
	switch {
	case k.step == Idle:
		return 4
	case k.step != SignNew:
		return 0
	}
	progress := 1
	if len(k.members) == 1 && !k.plain {
		progress++
	}
	if !k.clients[0].external {
		progress++
	}
	return progress
}

// sumOf returns the SHA-256 hash of a value's JSON encoding.
func sumOf(value any) string {
	text, err := json.Marshal(value)
	if err != nil {
		panic(fmt.Sprintf("pki: cannot encode %T as JSON: %v", value, err))
	}
	sum := sha256.Sum256(text)
	return hex.EncodeToString(sum[:])
}
