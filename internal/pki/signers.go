package pki

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"kvd/internal/base/parallel"
	"kvd/internal/state/member"
)

// survey fetches the keyring status of all other members concurrently. The result omits unreachable
// members. A member without a keyring, such as an etcd member, has the zero status.
func (f *Fleet) survey(ctx context.Context, all []member.Member, own version) map[member.ID]keyringStatus {
	var mu sync.Mutex
	seen := map[member.ID]keyringStatus{}
	parallel.Each(all, func(_ int, m member.Member) {
		if m.ID == f.Self {
			return
		}
		s, err := CallPeer[keyringStatus](ctx, f.Remote, m, statusEndpoint, own)
		if err == nil || errors.Is(err, errors.ErrUnsupported) {
			mu.Lock()
			defer mu.Unlock()
			seen[m.ID] = s
		}
	})
	return seen
}

// Signers returns the reachable members that can sign, and the policy of the newest keys among
// them. own is the local keyring.
func (f *Fleet) Signers(ctx context.Context, all []member.Member, own *Keyring) (signers []member.Member, p Policy) {
	seen := f.survey(ctx, all, version{})
	if s, err := own.status(version{}); err == nil {
		seen[f.Self] = s
	}
	var newest version
	for _, m := range all {
		s := seen[m.ID]
		if !s.HasKeys {
			continue
		}
		signers = append(signers, m)
		if s.Version.compare(newest) > 0 {
			newest, p = s.Version, s.Policy
		}
	}
	return signers, p
}

// shared reports whether the keys may be replicated, which requires that a signer policy is set and
// that no migration is in progress.
func (k *keys) shared() bool {
	trustsExternal := slices.ContainsFunc(k.members, func(c caCert) bool { return c.external })
	return k.signerPolicy != "" && k.step != Migrating && !k.plain && !trustsExternal
}

// replicateKeys chooses the signers and sends them the keys and the issued-certificate records. It
// returns the current keys, and one message for each signer that is not up to date. The caller must
// have confirmed the given member list with a quorum, so that nothing is sent to a removed member.
func (r *Renewal) replicateKeys(ctx context.Context, all []member.Member) (k *keys, missing []string, err error) {
	if k = r.CA.current(); !k.shared() {
		return k, nil, nil
	}
	seen := r.survey(ctx, all, k.version())
	for _, m := range all {
		if seen[m.ID].Version.compare(k.version()) > 0 {
			return k, nil, fmt.Errorf("member %s has newer CA keys and has not sent them to this member yet", m.Name)
		}
	}
	// A removed member cannot replicate a change, and would then keep its keys because they are the newest.
	if !slices.ContainsFunc(all, func(m member.Member) bool { return m.ID == r.Self }) {
		return k, nil, errors.New("this host's member is not in the cluster")
	}
	if err := r.CA.setSigners(k, r.chooseSigners(k, all, seen)); err != nil {
		return k, nil, err
	}
	k = r.CA.current()
	without := slices.DeleteFunc(slices.Clone(member.Voters(all)), func(m member.Member) bool { return slices.Contains(k.signers, m.ID) })
	short := k.signerPolicy == Several && len(without) > 0 && len(seen) == len(all)-1
	if short && !r.tooFewSigners {
		r.Logger.Warn("a voter does not have the CA keys; the keys are sent only to members that run kvd, "+
			"and sealed keys only to hosts with the systemd credential "+Credential, "name", without[0].Name)
	}
	r.tooFewSigners = short
	var rejections []string
	for _, m := range all {
		s, reachable := seen[m.ID]
		switch {
		case m.ID == r.Self:
		case reachable:
			if err := r.updateSigner(ctx, k, m, s); err != nil {
				rejections = append(rejections, fmt.Sprintf("member %s did not accept the CA keys: %v", m.Name, err))
			}
		case slices.Contains(k.signers, m.ID):
			missing = append(missing, fmt.Sprintf("member %s has the CA keys but is unreachable", m.Name))
		}
	}
	if len(rejections) > 0 && !r.keysRejected && ctx.Err() == nil {
		r.Logger.Warn("failed to send the CA keys to all signers; retrying", "error", strings.Join(rejections, "; "))
	}
	r.keysRejected = len(rejections) > 0
	return k, append(missing, rejections...), nil
}

// chooseSigners returns the members that should have the keys. The choice is deterministic, so
// signers with the same view of the cluster agree.
func (r *Renewal) chooseSigners(k *keys, all []member.Member, seen map[member.ID]keyringStatus) (chosen []member.ID) {
	for _, m := range all {
		s, reachable := seen[m.ID]
		listed := slices.Contains(k.signers, m.ID)
		stays := listed && (m.ID == r.Self || !reachable || s.HasKeys || r.mayReceiveKeys(m, s))
		isAdded := k.signerPolicy == Several && (m.ID == r.Self || !m.Learner && r.mayReceiveKeys(m, s))
		if stays || isAdded {
			chosen = append(chosen, m.ID)
		}
	}
	if len(chosen) == 0 { // The keys were copied to this host, or the cluster was restored.
		return []member.ID{r.Self}
	}
	slices.Sort(chosen)
	return chosen
}

// mayReceiveKeys reports whether the keys may be sent to a member. They are sent only over TLS. A
// signer that seals its keys sends them only to hosts that will seal them too.
func (r *Renewal) mayReceiveKeys(m member.Member, s keyringStatus) bool {
	plain := slices.ContainsFunc(m.PeerURLs, func(u string) bool { return !strings.HasPrefix(u, "https://") })
	return s.Accepts && !plain && (s.Seals || r.CA.files.Secret == nil)
}

// setSigners records the list of signers, unless the keys have changed since the given snapshot was
// taken.
func (a *CA) setSigners(since *keys, signers []member.ID) error {
	if slices.Equal(since.signers, signers) {
		return nil
	}
	return a.update(func(k *keys) error {
		if a.keys == since {
			k.signers = signers
			k.signerChanges++
		}
		return nil
	})
}

// updateSigner sends a member the records and, for a signer, the keys that it lacks according to
// its status. It then merges the issued-certificate records that the member returns.
func (r *Renewal) updateSigner(ctx context.Context, k *keys, m member.Member, s keyringStatus) (err error) {
	update := keyUpdate{Version: k.version()}
	update.Issued, err = r.CA.unexpired()
	if err != nil {
		return err
	}
	listed := slices.Contains(k.signers, m.ID)
	if !s.HasKeys && !listed || s.Version == update.Version && s.Issued == sumOf(update.Issued) {
		return nil
	}
	if listed && s.Version != update.Version && r.mayReceiveKeys(m, s) {
		update.Keys, err = k.text(nil)
		if err != nil {
			return err
		}
	}
	msg, err := k.signMessage(update)
	if err != nil {
		return err
	}
	theirs, err := CallPeer[map[string]issuedRecord](ctx, r.Remote, m, keysEndpoint, msg)
	if err != nil {
		return err
	}
	if update.Keys != nil && !s.HasKeys {
		r.Logger.Info("sent the CA keys to a member", "name", m.Name, "remote-peer-id", m.ID.String())
	}
	return r.CA.mergeIssued(theirs)
}

// catchUp drops the old CA if a member's trust bundles show that another signer has already dropped
// it. That signer may have failed before it could update this one.
func (a *CA) catchUp(k *keys, c *Certificates) error {
	switch {
	case k.step != SignNew || k.signerPolicy == "":
		return nil
	case len(k.clients) > 1 && string(c.Clients) == string(k.clients.fromActive()[:1].pem()):
		if cross := k.clients.active().crossSigned; cross != nil && bytes.Contains(c.Client, encodeCerts(cross)) {
			return a.dropOldCA(forClients)
		}
		return a.dropOldCA(entirely)
	case len(k.members) > 1 && string(c.Members) == string(k.members[:1].pem()):
		return a.dropOldCA(forMembers)
	}
	return nil
}
