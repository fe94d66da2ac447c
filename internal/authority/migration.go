package authority

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/internal/member"
)

// Files in TLSDirectory while the members of a cluster that was there before its authority take
// certificates from it.
const (
	// PreviousCertFile has the certificate that this member has shown others so far, and its key. It goes
	// on showing that until all of them trust the authority.
	PreviousCertFile = "before.pem"
	// JoinCertFile has the authority's certificate for this member's key meanwhile. Hosts with a token are
	// shown it.
	JoinCertFile = "guests.crt"
	// PlaintextFile is there while the port for members speaks plain text, too.
	PlaintextFile = "plain"
)

// PreviousTrust is how the members of a cluster trust each other that gets an authority.
type PreviousTrust struct {
	Members, Clients []byte // authorities whose keys are elsewhere or lost, in PEM; nil: none
	Plain            bool   // members speak plain text
}

// CreateForMigration makes an authority for a cluster that is there already. What was trusted before stays
// trusted beside it. Keys that are there stay.
func CreateForMigration(files Files, before PreviousTrust, now time.Time) error {
	if Exists(files) {
		return nil
	}
	k := newKeys(now)
	k.step, k.migrated, k.plain = Migrating, true, before.Plain
	for _, kind := range []struct {
		name    string
		trusted []byte
		to      *[]ca
	}{{members, before.Members, &k.members}, {clients, before.Clients, &k.clients}} {
		if kind.trusted != nil {
			all, err := parseCertificates(kind.trusted)
			if err != nil {
				return fmt.Errorf("whom %s trust: %w", kind.name, err)
			}
			for _, cert := range all {
				*kind.to = append(*kind.to, ca{cert: cert, external: true})
			}
		}
		made, err := newCA(kind.name, now, *kind.to)
		if err != nil {
			return err
		}
		*kind.to = append(*kind.to, made)
	}
	return k.write(files)
}

// Migrated reports whether a data directory has the keys of an authority that Adopt has made.
func Migrated(files Files) (bool, error) {
	k, err := readKeys(files)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil && k.migrated, err
}

// trusts reports whether an authority is one of those in a text in PEM.
func trusts(text []byte, cert *x509.Certificate) bool {
	return bytes.Contains(text, encode("CERTIFICATE", cert.Raw))
}

// FinishMigration forgets what this member has shown so far, as soon as whom it trusts first is the authority
// that has signed its own certificate: all others trust that, too.
func (h *Host) FinishMigration() error {
	c, err := h.Read()
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	first, err := parseCertificate(c.Members)
	if err != nil {
		return err
	}
	guests, err := h.Files.Read(filepath.Join(TLSDirectory, JoinCertFile))
	if errors.Is(err, fs.ErrNotExist) {
		guests, err = c.Peer, nil
	}
	if err != nil {
		return err
	}
	for _, text := range [][]byte{c.Peer, guests} {
		if cert, err := parseCertificate(text); err != nil || cert.CheckSignatureFrom(first) != nil {
			return err
		}
	}
	return errors.Join(h.Files.Remove(filepath.Join(TLSDirectory, PreviousCertFile)), h.Files.Remove(filepath.Join(TLSDirectory, JoinCertFile)))
}

// Expired reports whether one of the certificates has ended.
func (c *Certificates) Expired(now time.Time) bool {
	return slices.ContainsFunc([][]byte{c.Peer, c.Client}, func(text []byte) bool {
		cert, err := parseCertificate(text)
		return err != nil || now.After(cert.NotAfter)
	})
}

// restartSlotTimeout is how long others wait for a member that takes its certificates: that takes a restart,
// and one member is down at a time.
const restartSlotTimeout = time.Minute

// restartSlot is a member that takes its certificates.
type restartSlot struct {
	member member.ID
	until  time.Time
}

// withTLS returns a URL for members with TLS.
func withTLS(text string) string {
	if rest, plain := strings.CutPrefix(text, "http://"); plain {
		return "https://" + rest
	}
	return text
}

// acquireRestartSlot refuses a certificate to who is not the member's host, and to the others while one of
// them takes its own.
func (d *JoinServer) acquireRestartSlot(ctx context.Context, who *joiningHost, is *member.Member, known bool, now time.Time) error {
	if !known && !comesFrom(ctx, who.from, is.PeerURLs) {
		return refused("this comes from %v, and member %s %s is at %s: run the command on its host", who.from, is.ID, is.Name, strings.Join(is.PeerURLs, ","))
	}
	if who.serves {
		if d.restart.member == is.ID {
			d.restart = restartSlot{}
		}
		return nil
	}
	if d.restart.member != 0 && d.restart.member != is.ID && now.Before(d.restart.until) {
		return fmt.Errorf("member %s takes its certificates at this moment, and only one is down at a time", d.restart.member)
	}
	d.restart = restartSlot{is.ID, now.Add(restartSlotTimeout)}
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
		all, _ := net.DefaultResolver.LookupHost(ctx, host) // no address is an answer
		return slices.ContainsFunc(all, func(a string) bool { return ip.Equal(net.ParseIP(a)) })
	})
}

// hostsOf returns the names and addresses in URLs.
func hostsOf(urls []string) (hosts []string) {
	for _, text := range urls {
		if u, err := url.Parse(text); err == nil && u.Hostname() != "" && !slices.Contains(hosts, u.Hostname()) {
			hosts = append(hosts, u.Hostname())
		}
	}
	return hosts
}

// HostsOf returns by which names and addresses a member is reached.
func HostsOf(m member.Member) []string { return hostsOf(slices.Concat(m.PeerURLs, m.ClientURLs)) }

// upgradeNextPeerURL has one more member reached by TLS that is reached by plain text still. It reports
// whether there was one. Who follows the change connects anew, so there is one at a time.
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
			return true, fmt.Errorf("member %s cannot be reached at %s: %w", m.Name, strings.Join(urls, ","), err)
		}
		r.Log.Info("members reach a member by TLS from now on", "name", m.Name, "remote-peer-id", m.ID.String(), "peer-urls", urls)
		return true, r.Move(ctx, m.ID, urls)
	}
	return false, nil
}
