package pki

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"kvd/internal/state/member"
)

// SignerPolicy selects how many hosts have the CA keys.
type SignerPolicy string

// The signer policies. If no policy is set, the keys stay on the hosts that have them, as with the
// policy One, and copies of the keys are not kept in sync.
const (
	One     SignerPolicy = "one"
	Several SignerPolicy = "several" // every voter
)

// Limits on the validity period of member certificates.
const (
	minValidity = 30 * time.Second
	maxValidity = 5 * 365 * 24 * time.Hour
)

// Policy holds the operator's settings for the CA. It is stored with the keys.
type Policy struct {
	Signers  SignerPolicy `json:"signers,omitempty"`
	Validity string       `json:"life,omitempty"` // validity period of member certificates, as a duration string
}

// Policy returns the current policy. Signers is empty if it was never set.
func (a *CA) Policy() Policy {
	k := a.current()
	return Policy{Signers: k.signerPolicy, Validity: k.validity.String()}
}

// SetPolicy applies the non-empty fields of p. With the policy One, the given member keeps the keys
// and the other signers delete theirs.
func (a *CA) SetPolicy(p Policy, self member.ID) error {
	var errs []error
	if p.Signers != "" && p.Signers != One && p.Signers != Several {
		errs = append(errs, fmt.Errorf("invalid value %q for signers: expected %s or %s", p.Signers, One, Several))
	}
	validity, err := time.ParseDuration(cmp.Or(p.Validity, DefaultValidity.String()))
	if err != nil || validity < minValidity || validity > maxValidity {
		errs = append(errs, fmt.Errorf("invalid member certificate lifetime %q: it must be between %v and %v",
			p.Validity, minValidity, maxValidity))
	}
	if len(errs) > 0 {
		return errors.Join(errs...)
	}
	return a.update(func(k *keys) error {
		k.revision++
		k.signerPolicy = cmp.Or(p.Signers, k.signerPolicy)
		if p.Signers == One {
			k.signers = []member.ID{self}
		}
		if p.Validity != "" {
			k.validity = validity
		}
		return nil
	})
}
