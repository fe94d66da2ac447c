package pki

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"kvd/internal/transport/listen"
)

// TLSDirectory is the subdirectory of the data directory that holds a member's certificates and
// trust bundles.
const TLSDirectory = "tls"

// Files in TLSDirectory.
const (
	KeyFile       = "member.key" // the private key, which never leaves the host
	PeerFile      = "peer.crt"
	ClientFile    = "client.crt"
	MembersCAFile = "members.crt"
	ClientsCAFile = "clients.crt"
)

// certificatesPath is the endpoint on the peer port where signers read and replace a member's
// certificates.
const certificatesPath = "/kvd/certificates"

// Host manages the files in one member's TLSDirectory. Signers read and replace the files through
// the endpoints that Routes registers.
type Host struct {
	Files Files
	// Reload loads the files into the member's listeners and returns once they are in use.
	Reload func(ctx context.Context) error
	// Uses is listen.Credentials.Uses of the client ports.
	Uses func() (uses []listen.CertificateUse, observed time.Duration)
	// ClientPort is listen.Credentials.Loaded of the client ports.
	ClientPort func() (presented, trusted []*x509.Certificate)

	now           func() time.Time // nil means time.Now
	mu            sync.Mutex       // serializes replacements and guards the fields below
	stale         bool             // the files on disk may not have been loaded yet
	loadedRevoked []byte           // the revocation list currently loaded
}

func (h *Host) clock() time.Time {
	if h.now == nil {
		return time.Now()
	}
	return h.now()
}

// files pairs each field with its file name, in the order in which the files must be written: trust
// bundles come before the certificates that depend on them.
func (c *Certificates) files() []certificateFile {
	return []certificateFile{
		{MembersCAFile, &c.Members},
		{ClientsCAFile, &c.Clients},
		{RevokedFile, &c.Revoked},
		{ClientFile, &c.Client},
		{PeerFile, &c.Peer},
	}
}

type certificateFile struct {
	name string
	data *[]byte
}

// Read returns the certificates as they are on disk.
func (h *Host) Read() (*Certificates, error) {
	c := &Certificates{}
	for _, file := range c.files() {
		data, err := h.Files.Read(filepath.Join(TLSDirectory, file.name))
		if errors.Is(err, fs.ErrNotExist) && file.name == RevokedFile {
			data, err = []byte("{}"), nil // No certificate has ever been revoked.
		}
		if err != nil {
			return nil, err
		}
		*file.data = data
	}
	return c, nil
}

// Write replaces the certificates on disk, one file at a time. A crash in between is harmless: any
// mix of old and new files works, because the private key does not change and CAs are rotated in
// steps.
func (h *Host) Write(c *Certificates) error {
	for _, file := range c.files() {
		name := filepath.Join(TLSDirectory, file.name)
		data := *file.data
		was, err := h.Files.Read(name)
		if err == nil && data != nil && file.name == RevokedFile {
			if data, err = mergeRevoked(data, was, h.clock()); err != nil {
				return err
			}
		}
		if data == nil || err == nil && bytes.Equal(was, data) {
			continue
		}
		if err := h.Files.Write(name, data); err != nil {
			return err
		}
	}
	return nil
}

// replace writes and loads new certificates.
func (h *Host) replace(ctx context.Context, c *Certificates) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.stale = true
	if err := h.Write(c); err != nil {
		return err
	}
	return h.reloadLocked(ctx)
}

func (h *Host) reloadLocked(ctx context.Context) error {
	err := h.FinishMigration()
	if err == nil {
		err = h.Reload(ctx)
	}
	h.stale = err != nil
	h.loadedRevoked = nil
	return err
}

// loaded returns the certificates on disk, after making sure that the listeners use them. Otherwise
// a rotation could advance on the basis of files that the member has not loaded, and cut the member
// off.
func (h *Host) loaded(ctx context.Context) (*Certificates, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	c, err := h.Read()
	if err != nil {
		return nil, err
	}
	// A local command may have written the files.
	if h.stale || h.loadedRevoked != nil && !bytes.Equal(h.loadedRevoked, c.Revoked) {
		if err := h.reloadLocked(ctx); err != nil {
			return nil, err
		}
	}
	h.loadedRevoked = c.Revoked
	return c, nil
}

// Routes registers the endpoints that signers call on the peer port.
func (h *Host) Routes(mux *http.ServeMux) {
	HandlePeer(mux, usageEndpoint, func(_ *http.Request, activeCA []byte) (any, error) { return h.report(activeCA), nil })
	mux.HandleFunc("GET "+certificatesPath, func(w http.ResponseWriter, r *http.Request) {
		c, err := h.loaded(r.Context())
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(c) //nolint:errcheck // the caller has gone
	})
	mux.HandleFunc("PUT "+certificatesPath, func(w http.ResponseWriter, r *http.Request) {
		if err := h.accept(r); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		w.WriteHeader(http.StatusNoContent)
	})
}

func (h *Host) accept(r *http.Request) error {
	var msg signedMessage
	if err := json.NewDecoder(http.MaxBytesReader(nil, r.Body, maxMessageBytes)).Decode(&msg); err != nil {
		return err
	}
	return h.install(r.Context(), &msg)
}

// install verifies a message from an untrusted sender and installs the certificates in it. A CA
// that this member already trusts must have signed the message.
func (h *Host) install(ctx context.Context, msg *signedMessage) error {
	fresh := &Certificates{}
	if err := json.Unmarshal(msg.Content, fresh); err != nil {
		return err
	}
	current, err := h.Read()
	if err != nil {
		return err
	}
	if err := msg.verify(current.Members); err != nil {
		return err
	}
	if err := fresh.checkSuccessor(current, h.clock()); err != nil {
		return err
	}
	return h.replace(ctx, fresh)
}

// checkSuccessor returns an error unless the new certificates are for the same key as the current
// ones and are not older, which prevents replay. As an exception, an older certificate may replace
// one that is not valid yet.
func (c *Certificates) checkSuccessor(before *Certificates, now time.Time) error {
	sides := []struct{ current, next, trusted []byte }{
		{before.Peer, c.Peer, c.Members},
		{before.Client, c.Client, c.Clients},
	}
	for _, side := range sides {
		current, err := parseCertificate(side.current)
		if err != nil {
			return err
		}
		next, err := parseCertificate(side.next)
		if err != nil {
			return err
		}
		if !sameKey(current, next) {
			return errors.New("the new certificate does not match this member's private key")
		}
		if next.NotBefore.Before(current.NotBefore) && !now.Before(current.NotBefore) {
			return fmt.Errorf("the new certificate is valid from %v, earlier than the current one (%v); "+
				"compare the clocks of the hosts", next.NotBefore, current.NotBefore)
		}
		if err := verifyChain(side.next, side.trusted, now); err != nil {
			return fmt.Errorf("verify the new certificate: %w", err)
		}
	}
	return nil
}

// Expired reports whether the peer or the client certificate has expired or cannot be parsed.
func (c *Certificates) Expired(now time.Time) bool {
	return slices.ContainsFunc([][]byte{c.Peer, c.Client}, func(text []byte) bool {
		cert, err := parseCertificate(text)
		return err != nil || now.After(cert.NotAfter)
	})
}

// Refresh writes the certificates that were issued to a returning member. It keeps the member's
// current certificates if they are still adequate, because other members may not trust the new CA
// yet.
func (h *Host) Refresh(issued *Certificates, now time.Time) error {
	next := *issued
	if present, err := h.Read(); err == nil && !present.Expired(now) && present.equivalentTo(issued, now) {
		next.Peer = present.Peer
		next.Client = present.Client
	}
	return h.Write(&next)
}

// equivalentTo reports whether c can stand in for newly issued certificates. It must have the same
// key, cover all of their hosts, and verify against their trust bundle.
func (c *Certificates) equivalentTo(issued *Certificates, now time.Time) bool {
	current, err := parseCertificate(c.Peer)
	if err != nil {
		return false
	}
	next, err := parseCertificate(issued.Peer)
	if err != nil {
		return false
	}
	lacks := func(host string) bool { return current.VerifyHostname(host) != nil }
	coversHosts := !slices.ContainsFunc(hostsIn(next), lacks)
	return sameKey(current, next) && coversHosts && verifyChain(c.Peer, issued.Members, now) == nil
}
