package authority

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/http"
	"path/filepath"
	"sync"
	"time"
)

// Pages of the port for members by which holders keep their keys alike; see Remote.
const (
	statusPage = "status"
	keysPage   = "keys"
)

// maxPageBytes is how long a question to a page may be: some 50,000 certificates of programs.
const maxPageBytes = 8 << 20

// Keyring is a host's place for the authority's keys. They come and go while the member runs, as
// other holders bring them or have them deleted. Its methods are for any goroutine.
type Keyring struct {
	files   Files
	log     *slog.Logger
	now     func() time.Time
	arrived chan struct{} // gets one when keys have come; buffered

	receiving sync.Mutex // one parcel at a time
	mu        sync.Mutex
	held      *Authority // nil: none
	locked    error      // why the keys on disk cannot be read; nil: they can, or there are none
}

// OpenKeyring reads the keys in a data directory, if there are any. Keys whose secret is missing are
// no fault: see Locked.
func OpenKeyring(files Files, log *slog.Logger) (*Keyring, error) {
	r := &Keyring{files: files, log: log, now: time.Now, arrived: make(chan struct{}, 1)}
	var err error
	switch r.held, err = Open(files); {
	case errors.Is(err, errSealed), errors.Is(err, errOtherSecret):
		r.locked = err
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return nil, err
	}
	return r, nil
}

// Authority returns what signs on this host; nil: it cannot sign.
func (r *Keyring) Authority() *Authority {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.held
}

// Locked returns why this host cannot sign although it has the keys; nil: that is not so.
func (r *Keyring) Locked() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.locked
}

// Renew runs a Renewal whenever this host holds the keys, until ctx ends.
func (r *Keyring) Renew(ctx context.Context, fleet Fleet) error {
	for ctx.Err() == nil {
		if a := r.Authority(); a != nil {
			(&Renewal{Fleet: fleet, Authority: a, Log: r.log}).Run(ctx)
		}
		select {
		case <-r.arrived:
		case <-ctx.Done():
		}
	}
	return nil
}

// Routes adds to a port for members what holders ask there.
func (r *Keyring) Routes(mux *http.ServeMux) {
	HandlePage(mux, statusPage, func(_ *http.Request, asker version) (any, error) { return r.status(asker) })
	HandlePage(mux, keysPage, func(_ *http.Request, d signedMessage) (any, error) { return r.receive(&d) })
}

// HandlePage adds a page to a port for members that Remote.Authority asks for, and that is
// for connections with a certificate alone.
func HandlePage[Q any](mux *http.ServeMux, page string, answer func(*http.Request, Q) (any, error)) {
	mux.HandleFunc("POST /kvd/authority/"+page, func(w http.ResponseWriter, r *http.Request) {
		if r.TLS == nil || len(r.TLS.PeerCertificates) == 0 {
			http.Error(w, "this takes a member's certificate", http.StatusBadRequest)
			return
		}
		var question Q
		var result any
		err := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxPageBytes)).Decode(&question)
		if err == nil {
			result, err = answer(r, question)
		}
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(result) //nolint:errcheck // the member that asked has gone
	})
}

// CallPage asks a member for a page that HandlePage has added.
func CallPage[A any](ctx context.Context, remote Remote, urls []string, page string, question any) (answer A, err error) {
	text, err := json.Marshal(question)
	if err != nil {
		return answer, err
	}
	if text, err = remote.Authority(ctx, urls, page, text); err != nil {
		return answer, err
	}
	err = json.Unmarshal(text, &answer)
	return answer, err
}

// keyringStatus is what a host tells other members of its keyring.
type keyringStatus struct {
	Holds   bool    `json:"holds"`
	Accepts bool    `json:"takes"` // it can be given the keys
	Seals   bool    `json:"seals"` // it has a secret to seal them with
	Version version `json:"version"`
	Issued  string  `json:"issued,omitempty"` // sum of the certificates of programs that it knows
	Policy  Policy  `json:"policy"`
}

// status answers who has a version of the keys, or none. A holder that is behind is looked
// after at once.
func (r *Keyring) status(asker version) (keyringStatus, error) {
	s := keyringStatus{Seals: r.files.Secret != nil}
	s.Accepts = s.Seals || r.Locked() == nil // a credential that is missing must not unseal the keys
	a := r.Authority()
	if a == nil {
		return s, nil
	}
	s.Holds, s.Version, s.Policy = true, a.current().version(), a.Policy()
	if asker != (version{}) && asker.compare(s.Version) < 0 {
		a.Wake()
	}
	made, err := a.unexpired()
	s.Issued = sumOf(made)
	return s, err
}

// keyUpdate is what a holder brings another one. If its version is newer and it has no keys, the
// receiver is no holder any more.
type keyUpdate struct {
	Version version           `json:"version"`
	Keys    *keysText         `json:"keys,omitempty"`
	Issued  map[string]issued `json:"issued"`
}

// receive takes a parcel that a trusted authority has signed. It returns the certificates of programs
// that this host knows.
func (r *Keyring) receive(d *signedMessage) (map[string]issued, error) {
	trusted, err := r.files.Read(filepath.Join(TLSDirectory, MembersCAFile))
	if err != nil {
		return nil, err
	}
	if err := d.verify(trusted); err != nil {
		return nil, err
	}
	var p keyUpdate
	if err := json.Unmarshal(d.Content, &p); err != nil {
		return nil, err
	}
	r.receiving.Lock()
	defer r.receiving.Unlock()
	a := r.Authority()
	if a == nil {
		return nil, r.install(&p)
	}
	if err := a.merge(p.Issued); err != nil {
		return nil, err
	}
	known, err := a.unexpired()
	if err != nil {
		return nil, err
	}
	if p.Keys != nil {
		return known, a.updateKeys(p.Keys)
	}
	retired, err := a.deleteKeys(p.Version)
	if retired {
		r.hold(nil)
		r.log.Info("this host has deleted the keys of the cluster's authority: others hold them")
	}
	return known, err
}

// install makes this host a holder. The keys come last, so that it never signs without knowing
// what is revoked.
func (r *Keyring) install(p *keyUpdate) error {
	if p.Keys == nil {
		return nil
	}
	if err := r.Locked(); err != nil && r.files.Secret == nil {
		return fmt.Errorf("the cluster's authority on this host: %w", err)
	}
	k, err := p.Keys.keys(nil)
	if err != nil {
		return err
	}
	a := newAuthority(r.files, k, r.now)
	if err := a.merge(p.Issued); err != nil {
		return err
	}
	if err := k.write(r.files); err != nil {
		return err
	}
	r.hold(a)
	r.log.Info("this host holds the keys of the cluster's authority", "sealed", r.files.Secret != nil)
	select {
	case r.arrived <- struct{}{}:
	default: // Renew is to hear of earlier ones still
	}
	return nil
}

func (r *Keyring) hold(a *Authority) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.held, r.locked = a, nil
}

// errKeysDeleted is the error of an Authority whose keys have been deleted.
var errKeysDeleted = errors.New("this host does not hold the cluster's authority any more")

// updateKeys takes another holder's keys if they are newer.
func (a *Authority) updateKeys(text *keysText) error {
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

// deleteKeys deletes the keys if they are older than a version.
func (a *Authority) deleteKeys(newer version) (retired bool, err error) {
	a.delivering.Lock()
	defer a.delivering.Unlock()
	a.mu.Lock()
	defer a.mu.Unlock()
	if newer.compare(a.keys.version()) <= 0 {
		return false, nil
	}
	if err := a.files.Remove(KeysFile); err != nil {
		return false, err
	}
	close(a.deleted)
	return true, a.files.Sync(Directory)
}

func (a *Authority) isDeleted() bool {
	select {
	case <-a.deleted:
		return true
	default:
		return false
	}
}
