package pki

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/internal/state/member"
)

// Files that exist in TLSDirectory while an existing cluster migrates to the built-in CA.
const (
	// PreviousCertFile holds this member's previous certificate and key. The member presents them
	// until all members trust the new CA.
	PreviousCertFile = "before.pem"
	// PreviousClientFile names the certificate and key that the client port presented before the migration.
	// The port presents them until the rotation ends, because its clients may trust only their CA.
	PreviousClientFile = "before-client.json"
	// JoinCertFile holds this member's certificate from the new CA, which it presents to joining
	// hosts in the meantime.
	JoinCertFile = "guests.crt"
	// PlaintextFile is a marker file. If it exists, the peer port also accepts plaintext
	// connections.
	PlaintextFile = "plain"
)

// PreviousTrust describes how the members of a cluster trust each other before a migration.
type PreviousTrust struct {
	Members, Clients []byte // the trusted external CAs in PEM, or nil
	Plain            bool   // the members use plaintext
}

// PreviousClient is the content of PreviousClientFile. It has paths instead of a copy, because clients may take years
// to move, and the operator keeps renewing the certificate meanwhile.
type PreviousClient struct {
	CertFile string `json:"cert-file"`
	KeyFile  string `json:"key-file"`
}

// WritePreviousClient writes PreviousClientFile.
func (h *Host) WritePreviousClient(p PreviousClient) error {
	text, err := json.Marshal(p)
	if err != nil {
		return err
	}
	return h.Files.Write(filepath.Join(TLSDirectory, PreviousClientFile), text)
}

// PreviousClient reads PreviousClientFile. The error matches fs.ErrNotExist if there is none.
func (h *Host) PreviousClient() (p PreviousClient, err error) {
	text, err := h.Files.Read(filepath.Join(TLSDirectory, PreviousClientFile))
	if err == nil {
		err = json.Unmarshal(text, &p)
	}
	return p, err
}

// TrustsClientsOf reports whether the client port's trust bundle has all of the given CAs.
func (c *Certificates) TrustsClientsOf(cas []*x509.Certificate) bool {
	return !slices.ContainsFunc(cas, func(ca *x509.Certificate) bool { return !bytes.Contains(c.Clients, encodeCerts(ca)) })
}

// CreateForMigration creates the CAs for an existing cluster. The previous CAs remain trusted
// alongside the new ones. It does nothing if KeysFile already exists.
func CreateForMigration(files Files, before PreviousTrust, now time.Time) error {
	k := newKeys(now)
	k.step = Migrating
	k.migrated = true
	k.plain = before.Plain
	return k.create(files, before, now)
}

// Migrated reports whether the keys in a data directory were created by CreateForMigration.
func Migrated(files Files) (bool, error) {
	k, err := readKeys(files)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil && k.migrated, err
}

// trustedBy reports whether the member with the given certificates trusts the active members CA.
func (k *keys) trustedBy(c *Certificates) bool {
	return bytes.Contains(c.Members, encodeCerts(k.members.active().cert))
}

// FinishMigration removes the files that make a port present its previous certificate, once the first CA in that
// port's trust bundle is the issuer of its new certificate. For the peer port, all members then trust that CA. For
// the client port, the operator has then ended the rotation.
func (h *Host) FinishMigration() error {
	c, err := h.Read()
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	remove := func(name string) error { return h.Files.Remove(filepath.Join(TLSDirectory, name)) }
	if isFromFirstCA(c.Client, c.Clients) {
		if err := remove(PreviousClientFile); err != nil {
			return err
		}
	}
	joinCert, err := h.Files.Read(filepath.Join(TLSDirectory, JoinCertFile))
	if errors.Is(err, fs.ErrNotExist) {
		joinCert, err = c.Peer, nil
	}
	if err != nil || !isFromFirstCA(c.Peer, c.Members) || !isFromFirstCA(joinCert, c.Members) {
		return err
	}
	return errors.Join(remove(PreviousCertFile), remove(JoinCertFile))
}

// isFromFirstCA reports whether the first CA in a trust bundle has issued a certificate. It returns false for
// invalid files, which the ports report when they load them.
func isFromFirstCA(text, bundle []byte) bool {
	cert, certErr := parseCertificate(text)
	first, bundleErr := parseCertificate(bundle)
	return certErr == nil && bundleErr == nil && cert.CheckSignatureFrom(first) == nil
}

// restartSlotTimeout is how long other hosts wait for a migrating member to restart.
const restartSlotTimeout = time.Minute

// restartSlot ensures that only one migrating member is down at a time.
type restartSlot struct {
	member member.ID
	until  time.Time
}

// withTLS returns a peer URL with its scheme changed from http to https.
func withTLS(text string) string {
	if rest, plain := strings.CutPrefix(text, "http://"); plain {
		return "https://" + rest
	}
	return text
}

// acquireRestartSlot admits a migrating member if the request comes from the member's own host and
// no other member is restarting. It releases the slot when the member reports that it is serving
// again.
func (s *JoinServer) acquireRestartSlot(ctx context.Context, host *joiningHost, existing *member.Member, known bool, now time.Time) error {
	if !known && !comesFrom(ctx, host.remoteAddr, existing.PeerURLs) {
		return rejected("the request comes from %v, but member %s %s is at %s; run the command on the member's host",
			host.remoteAddr, existing.ID, existing.Name, strings.Join(existing.PeerURLs, ","))
	}
	if host.isServing {
		if s.restart.member == existing.ID {
			s.restart = restartSlot{}
		}
		return nil
	}
	if s.restart.member != 0 && s.restart.member != existing.ID && now.Before(s.restart.until) {
		return fmt.Errorf("member %s is currently installing its certificates, and only one member may be down at a time",
			s.restart.member)
	}
	s.restart = restartSlot{existing.ID, now.Add(restartSlotTimeout)}
	return nil
}

// comesFrom reports whether a connection comes from the host of one of the URLs.
func comesFrom(ctx context.Context, from net.Addr, urls []string) bool {
	remote, _, err := net.SplitHostPort(from.String())
	ip := net.ParseIP(remote)
	if err != nil || ip == nil {
		return false
	}
	return slices.ContainsFunc(hostsOf(urls), func(host string) bool {
		if at := net.ParseIP(host); at != nil {
			return at.Equal(ip)
		}
		all, _ := net.DefaultResolver.LookupHost(ctx, host) // A failed lookup counts as no match.
		return slices.ContainsFunc(all, func(a string) bool { return ip.Equal(net.ParseIP(a)) })
	})
}

// upgradeNextPeerURL switches one member's plaintext peer URLs to TLS, and reports whether it found
// such a member. It changes one member at a time, because all other members must reconnect to it.
func (r *Renewal) upgradeNextPeerURL(ctx context.Context) (bool, error) {
	all, err := r.Members(ctx)
	if err != nil {
		return false, err
	}
	for _, m := range all {
		urls := make([]string, len(m.PeerURLs))
		for i, u := range m.PeerURLs {
			urls[i] = withTLS(u)
		}
		if slices.Equal(urls, m.PeerURLs) {
			continue
		}
		if _, err := r.ServedCertificate(ctx, urls); err != nil {
			return true, fmt.Errorf("member %s is unreachable at %s: %w", m.Name, strings.Join(urls, ","), err)
		}
		r.Logger.Info("switching a member's peer URLs to TLS",
			"name", m.Name, "remote-peer-id", m.ID.String(), "peer-urls", urls)
		return true, r.Move(ctx, m.ID, urls)
	}
	return false, nil
}
