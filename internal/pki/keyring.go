package pki

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/http"
	"path/filepath"
	"sync"
	"time"

	"kvd/internal/state/member"
)

// The peer endpoints that signers use to replicate the keys. See HandlePeer.
const (
	statusEndpoint = "status"
	keysEndpoint   = "keys"
)

// Keyring holds a member's CA, if the member is a signer. Other signers can install or delete the
// CA while the member runs, so callers must not cache it. A Keyring is safe for concurrent use.
type Keyring struct {
	files   Files
	logger  *slog.Logger
	now     func() time.Time
	arrived chan struct{} // wakes Renew when keys are installed; buffers one signal

	receiving sync.Mutex // serializes receive
	mu        sync.Mutex
	ca        *CA   // nil if this member is not a signer
	locked    error // why the keys on disk cannot be unsealed, or nil
}

// OpenKeyring reads the keys in a data directory, if there are any. A missing or wrong secret is
// not an error here; Locked reports it.
func OpenKeyring(files Files, log *slog.Logger) (*Keyring, error) {
	r := &Keyring{files: files, logger: log, now: time.Now, arrived: make(chan struct{}, 1)}
	var err error
	r.ca, err = Open(files)
	switch {
	case errors.Is(err, errSealed), errors.Is(err, errOtherSecret):
		r.locked = err
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return nil, err
	}
	return r, nil
}

// CA returns this member's CA, or nil if the member cannot sign.
func (r *Keyring) CA() *CA {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.ca
}

// Locked returns the reason why this member's keys cannot be unsealed. It returns nil if they can
// be, or if there are none.
func (r *Keyring) Locked() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.locked
}

// Renew runs a Renewal whenever this member has the keys, until ctx is canceled.
func (r *Keyring) Renew(ctx context.Context, fleet Fleet) error {
	for ctx.Err() == nil {
		if a := r.CA(); a != nil {
			(&Renewal{Fleet: fleet, CA: a, Logger: r.logger}).Run(ctx)
		}
		select {
		case <-r.arrived:
		case <-ctx.Done():
		}
	}
	return nil
}

// Routes registers the endpoints that other members call on the peer port.
func (r *Keyring) Routes(mux *http.ServeMux) {
	HandlePeer(mux, statusEndpoint, func(_ *http.Request, caller version) (any, error) { return r.status(caller) })
	HandlePeer(mux, keysEndpoint, func(_ *http.Request, msg signedMessage) (any, error) { return r.receive(&msg) })
	HandlePeer(mux, userCertificatesEndpoint, func(_ *http.Request, user string) (any, error) { return r.certificatesOf(user) })
	HandlePeer(mux, revokeEndpoint, func(_ *http.Request, list Revoked) (any, error) { return struct{}{}, r.revoke(list) })
}

// keyringStatus is what a member reports about its keyring.
type keyringStatus struct {
	HasKeys bool    `json:"holds"`
	Accepts bool    `json:"takes"` // the member can receive the keys
	Seals   bool    `json:"seals"` // the member has a secret for sealing the keys
	Version version `json:"version"`
	Issued  string  `json:"issued,omitempty"` // hash of the member's issued-certificate records
	Policy  Policy  `json:"policy"`
}

// status returns the keyring's status. The argument is the version of the caller's keys, or zero if
// it has none. If the caller's keys are older, status wakes Renewal to update them.
func (r *Keyring) status(caller version) (keyringStatus, error) {
	s := keyringStatus{Seals: r.files.Secret != nil}
	// A member whose keys are sealed but whose secret is missing does not accept keys, because it
	// would store them unsealed.
	s.Accepts = s.Seals || r.Locked() == nil
	a := r.CA()
	if a == nil {
		return s, nil
	}
	s.HasKeys = true
	s.Version = a.current().version()
	s.Policy = a.Policy()
	if caller != (version{}) && caller.compare(s.Version) < 0 {
		a.Wake()
	}
	records, err := a.unexpired()
	s.Issued = sumOf(records)
	return s, err
}

// keyUpdate is the message that one signer sends to another. A newer version without Keys tells the
// receiver to delete its keys.
type keyUpdate struct {
	Version version                 `json:"version"`
	Keys    *keysText               `json:"keys,omitempty"`
	Issued  map[string]issuedRecord `json:"issued"`
}

// receive applies a keyUpdate that a trusted CA has signed, and returns this member's
// issued-certificate records.
func (r *Keyring) receive(msg *signedMessage) (map[string]issuedRecord, error) {
	trusted, err := r.files.Read(filepath.Join(TLSDirectory, MembersCAFile))
	if err != nil {
		return nil, err
	}
	if err := msg.verify(trusted); err != nil {
		return nil, err
	}
	var update keyUpdate
	if err := json.Unmarshal(msg.Content, &update); err != nil {
		return nil, err
	}
	r.receiving.Lock()
	defer r.receiving.Unlock()
	a := r.CA()
	if a == nil {
		return nil, r.install(&update)
	}
	if err := a.mergeIssued(update.Issued); err != nil {
		return nil, err
	}
	known, err := a.unexpired()
	if err != nil {
		return nil, err
	}
	if update.Keys != nil {
		return known, a.updateKeys(update.Keys)
	}
	retired, err := a.deleteKeys(func(own version) bool { return update.Version.compare(own) > 0 })
	if retired {
		r.setCA(nil)
		r.logger.Info("deleted the CA keys from this host because it is no longer a signer")
	}
	return known, err
}

// install makes this member a signer. It writes the keys after the records, so that the member
// never signs without knowing the revocations, even after a crash.
func (r *Keyring) install(update *keyUpdate) error {
	if update.Keys == nil {
		return nil
	}
	if err := r.Locked(); err != nil && r.files.Secret == nil {
		return fmt.Errorf("install the CA keys on this host: %w", err)
	}
	k, err := update.Keys.keys(nil)
	if err != nil {
		return err
	}
	a := newCA(r.files, k, r.now)
	if err := a.mergeIssued(update.Issued); err != nil {
		return err
	}
	if err := k.write(r.files); err != nil {
		return err
	}
	r.setCA(a)
	r.logger.Info("this host received the CA keys and is now a signer", "sealed", r.files.Secret != nil)
	select {
	case r.arrived <- struct{}{}:
	default: // A signal is already pending.
	}
	return nil
}

func (r *Keyring) setCA(a *CA) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ca = a
	r.locked = nil
}

// Retire deletes the keys of the member self, which has applied its own removal. It keeps them unless one of
// the remaining members confirms that it has them, in this version or a newer one.
//
// remaining must be the membership that follows the removal. Of two members that are removed in turn, the
// second then never relies on the first.
func (r *Keyring) Retire(ctx context.Context, self member.ID, remaining []member.Member) error {
	r.receiving.Lock()
	defer r.receiving.Unlock()
	a := r.CA()
	if a == nil {
		return nil
	}
	k := a.current()
	isKept := k.isHeldByAny(ctx, self, remaining)
	retired, err := a.deleteKeys(func(own version) bool { return isKept && own == k.version() })
	switch {
	case retired:
		r.setCA(nil)
		r.logger.Info("deleted the CA keys from this host because its member was removed")
	case err == nil:
		r.logger.Warn("this removed member keeps the CA keys, because no other member has confirmed that it has them; "+
			`delete them once "kvctl cluster authority" lists another signer`, "path", filepath.Join(r.files.Root.Name(), KeysFile))
	}
	return err
}

// isHeldByAny reports whether one of the members has these keys or newer ones. It asks through the join
// protocol, because the members reject the certificate of the removed member self.
func (k *keys) isHeldByAny(ctx context.Context, self member.ID, all []member.Member) bool {
	request := &joinRequest{IsRemoved: self, HasKeys: new(k.version())}
	return askAny(ctx, all, func(ctx context.Context, m member.Member, address string) bool {
		conn, err := dial(ctx, address, []string{Protocol}, func(state tls.ConnectionState) error {
			if MemberOf(state.PeerCertificates[0]) != m.ID {
				return notIssuedToError(m)
			}
			return verifyChain(encodeCerts(state.PeerCertificates...), k.members.pem(), time.Now())
		})
		if err != nil {
			return false
		}
		response, err := roundTrip(ctx, conn, request)
		return err == nil && response.HasKeys
	})
}

// has reports whether this member has the keys in the given version or a newer one.
func (r *Keyring) has(v version) bool {
	a := r.CA()
	return a != nil && a.current().version().compare(v) >= 0
}

// errKeysDeleted is returned by a CA whose keys have been deleted.
var errKeysDeleted = errors.New("this host no longer has the CA keys")

// updateKeys adopts another signer's keys if they are newer.
func (a *CA) updateKeys(text *keysText) error {
	next, err := text.keys(nil)
	if err != nil {
		return err
	}
	return a.update(func(k *keys) error {
		if next.version().compare(k.version()) > 0 {
			*k = *next
		}
		return nil
	})
}

// deleteKeys deletes the keys if isSurplus returns true for their version, and reports whether it did.
func (a *CA) deleteKeys(isSurplus func(version) bool) (retired bool, err error) {
	a.delivering.Lock()
	defer a.delivering.Unlock()
	a.mu.Lock()
	defer a.mu.Unlock()
	if !isSurplus(a.keys.version()) {
		return false, nil
	}
	if err := a.files.Remove(KeysFile); err != nil {
		return false, err
	}
	close(a.deleted)
	return true, a.files.Sync(Directory)
}

func (a *CA) isDeleted() bool {
	select {
	case <-a.deleted:
		return true
	default:
		return false
	}
}
