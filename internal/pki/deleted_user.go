package pki

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"kvd/internal/state/member"
)

// The peer endpoints that a member calls when it has deleted a user.
const (
	userCertificatesEndpoint = "user-certificates"
	revokeEndpoint           = "revoke"
)

// RevokeUser takes at most listTimeout + revokeTimeout, which is less than the default timeout of kvctl and etcdctl.
const (
	listTimeout   = 2 * time.Second
	revokeTimeout = 2 * time.Second
)

// userCertificates is the response at userCertificatesEndpoint.
type userCertificates struct {
	IsSigner bool    `json:"signer"`
	Serials  Revoked `json:"serials,omitempty"` // those that are neither revoked nor expired
}

func (r *Keyring) certificatesOf(user string) (userCertificates, error) {
	a := r.CA()
	if a == nil {
		return userCertificates{}, nil
	}
	records, err := a.unexpired()
	found := Revoked{}
	for _, c := range unrevoked(records) {
		if c.User == user {
			found[string(c.serial)] = c.NotAfter
		}
	}
	return userCertificates{IsSigner: true, Serials: found}, err
}

func (r *Keyring) revoke(list Revoked) error {
	a := r.CA()
	if a == nil {
		return errKeysDeleted
	}
	return a.revokeAll(list)
}

// RevokeUser revokes the certificates of a user on all reachable signers, and returns them. It works on any member,
// and fails unless a signer has stored the revocation. own is the local keyring.
//
// It first collects the serial numbers and then revokes those. A request that named the user could arrive late at a
// stalled signer, and revoke the certificate of a new user with that name.
func (f *Fleet) RevokeUser(ctx context.Context, own *Keyring, all []member.Member, user string) (Revoked, error) {
	lists, errs := askEach(ctx, all, listTimeout, func(ctx context.Context, m member.Member) (userCertificates, error) {
		if m.ID == f.Self {
			return own.certificatesOf(user)
		}
		return CallPeer[userCertificates](ctx, f.Remote, m, userCertificatesEndpoint, user)
	})
	list := Revoked{}
	var signers, reachable []member.Member
	for i, m := range all {
		if errs[i] == nil || errors.Is(errs[i], errors.ErrUnsupported) {
			reachable = append(reachable, m)
		}
		if errs[i] == nil && lists[i].IsSigner {
			signers = append(signers, m)
			maps.Copy(list, lists[i].Serials)
		}
	}
	if len(signers) == 0 {
		return nil, errors.New("no member that has the CA keys and runs kvd 2.0.0 or later has responded")
	}
	if len(list) == 0 {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, revokeTimeout)
	defer cancel()
	_, errs = askEach(ctx, signers, revokeTimeout, func(ctx context.Context, m member.Member) (struct{}, error) {
		if m.ID == f.Self {
			return struct{}{}, own.revoke(list)
		}
		return CallPeer[struct{}](ctx, f.Remote, m, revokeEndpoint, list)
	})
	if !slices.Contains(errs, nil) {
		return nil, errors.Join(errs...)
	}
	f.awaitRevoked(ctx, list, reachable) // The signers keep sending the list to a member that is late.
	return list, nil
}
