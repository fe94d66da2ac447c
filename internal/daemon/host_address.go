package daemon

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/replica/peer"
	"kvd/internal/storage/datadir"
	"kvd/internal/transport/listen"
)

const (
	// addressCheckPause is the interval at which a member looks at its host's addresses.
	addressCheckPause = 2 * time.Second
	// addressFile holds an addressRecord. See addressDirs.
	addressFile = "address.json"
	// maxOtherAddresses limits addressRecord.Others.
	maxOtherAddresses = 256
)

// addressRecord is what a member remembers about its host's network. With it, the member and "kvd cluster"
// tell a renumbered host from one whose network is late.
type addressRecord struct {
	Configured netip.Addr   `json:"configured"` // The record applies only while this address is configured.
	Address    netip.Addr   `json:"address"`    // the address that the member last used
	Interface  string       `json:"interface"`  // the interface that had Address
	Others     []netip.Addr `json:"others"`     // the addresses that Interface has had beside the member's
	// Followed is the last address that the member used in place of Configured. It is never among Others.
	Followed netip.Addr `json:"followed,omitzero"`
}

// successor returns the address that has replaced r.Address: the only new one on its interface. It is
// private if the old one was, so that a member never appears on a public network by accident. Without
// such an address, the result is the zero value.
func (r addressRecord) successor(interfaces map[string][]netip.Addr) netip.Addr {
	fresh := slices.DeleteFunc(Interface{r.Interface, r.Others}.NewAddresses(interfaces), func(a netip.Addr) bool {
		return a.Is4() != r.Address.Is4() || a.IsPrivate() != r.Address.IsPrivate()
	})
	if len(fresh) != 1 {
		return netip.Addr{}
	}
	return fresh[0]
}

// updated returns the record of a member that uses an address. Others only grows, because a network
// that is absent now may be the first to come up after a reboot.
func (r addressRecord) updated(address netip.Addr, interfaces map[string][]netip.Addr) addressRecord {
	for _, name := range slices.Sorted(maps.Keys(interfaces)) {
		if !slices.Contains(interfaces[name], address) {
			continue
		}
		if address != r.Configured {
			r.Followed = address
		}
		others := slices.Clone(r.Others)
		for _, a := range interfaces[name] {
			if !slices.Contains(others, a) && len(others) < maxOtherAddresses {
				others = append(others, a)
			}
		}
		others = slices.DeleteFunc(others, func(a netip.Addr) bool { return a == address || a == r.Followed })
		return addressRecord{r.Configured, address, name, others, r.Followed}
	}
	return r
}

// addressDirs returns the directories that hold a copy of addressFile. The certificates of the built-in CA
// outlast a replacement of the member, and auto-rejoin-dir outlasts the data directory.
func addressDirs(c *config.Config) []string {
	dirs := []string{c.Paths().Own}
	if hasManagedCertificates(c) {
		dirs = []string{filepath.Join(c.Member.DataDir, pki.TLSDirectory)}
	}
	if c.Healing.AutoRejoin {
		dirs = append(dirs, rejoinDir(c, os.Getenv))
	}
	return dirs
}

// readAddressRecord returns the record for a configured address.
//
// A member without a record may still have followed an address. The result then has the address that
// the member last published, and no interface, so nothing counts as a successor.
func readAddressRecord(c *config.Config, configured netip.Addr) addressRecord {
	for _, dir := range addressDirs(c) {
		var r addressRecord
		if readJSONIn(dir, addressFile, &r) && r.Configured == configured {
			return r
		}
	}
	r := addressRecord{Configured: configured}
	if urls := lastPublishedURLs(c); len(urls) > 0 {
		if u, err := url.Parse(urls[0]); err == nil {
			r.Address = hostOf(*u)
		}
	}
	return r
}

// lastPublishedURLs returns the member's peer URLs according to its data or, without that, auto-rejoin.
func lastPublishedURLs(c *config.Config) []string {
	var stored peer.StoredURLs
	if readJSONIn(c.Paths().Own, peer.URLsFile, &stored) || !c.Healing.AutoRejoin {
		return stored.Settled
	}
	var record struct {
		URLs []string `json:"peer-urls"`
	}
	readJSONIn(rejoinDir(c, os.Getenv), "member.json", &record)
	return record.URLs
}

// readJSONIn decodes a file in one of the service's directories, and reports whether it could.
func readJSONIn(path, name string, value any) bool {
	dir, err := datadir.Open(path)
	if err != nil {
		return false
	}
	defer dir.Close()
	text, err := dir.Read(name)
	return err == nil && json.Unmarshal(text, value) == nil
}

// store writes the record wherever it differs from the stored one.
func (r addressRecord) store(c *config.Config) error {
	text, err := json.Marshal(r)
	if err != nil || r.Interface == "" {
		return err
	}
	var failures []error
	for _, path := range addressDirs(c) {
		dir, err := datadir.Open(path)
		if err == nil {
			if stored, _ := dir.Read(addressFile); !bytes.Equal(stored, text) {
				err = dir.Write(addressFile, text)
			}
			dir.Close()
		}
		if !errors.Is(err, fs.ErrNotExist) { // A new member creates its directories later.
			failures = append(failures, err)
		}
	}
	return errors.Join(failures...)
}

// hostMove says that the member uses another IP address than the one in its configuration.
type hostMove struct{ from, to netip.Addr }

// AtCurrentAddress returns the configuration with which the member on this host starts. If "kvd
// cluster create" or "join" has written an IP address that another one has since replaced, the result
// is a copy with that address. The change is made only in memory, because the service cannot edit its
// configuration file. AtCurrentAddress writes nothing, so commands can call it at any time.
func AtCurrentAddress(c *config.Config) *config.Config {
	move, _ := findHostMove(c)
	return move.apply(c)
}

// Interface is the network interface of a member.
type Interface struct {
	Name   string       // empty if unknown
	Others []netip.Addr // the addresses that it has had beside the member's, such as a floating IP
}

// NewAddresses returns those of the host's addresses that may have replaced the member's. A host whose
// network is late often has others.
func (i Interface) NewAddresses(interfaces map[string][]netip.Addr) []netip.Addr {
	return slices.DeleteFunc(slices.Clone(interfaces[i.Name]), func(a netip.Addr) bool { return slices.Contains(i.Others, a) })
}

// MemberInterface returns the interface that last had the address of the member on this host.
func MemberInterface(c *config.Config) Interface {
	configured := configuredAddress(c)
	if !configured.IsValid() {
		return Interface{}
	}
	r := readAddressRecord(c, configured)
	return Interface{r.Interface, r.Others}
}

// findHostMove decides which address is this member's. It returns nil for the configured one. ready is
// false if the host has no address that the member may use. Only a member with the built-in CA moves.
func findHostMove(c *config.Config) (move *hostMove, ready bool) {
	configured := configuredAddress(c)
	if !hasManagedCertificates(c) || !configured.IsValid() || hostHas(configured) {
		return nil, true
	}
	r := readAddressRecord(c, configured)
	to := r.Address
	if !hostHas(to) {
		interfaces, _ := listen.InterfaceAddresses() // Without them, there is no successor.
		to = r.successor(interfaces)
	}
	if !to.IsGlobalUnicast() || !hostHas(to) {
		return nil, false
	}
	return &hostMove{configured, to}, true
}

// configuredAddress returns the IP address that the member advertises and listens on, or the zero
// value if there is no such address.
func configuredAddress(c *config.Config) netip.Addr {
	if len(c.Advertise.Peer) != 1 {
		return netip.Addr{}
	}
	address := hostOf(c.Advertise.Peer[0])
	if !slices.ContainsFunc(c.Listen.Peer, func(u url.URL) bool { return hostOf(u) == address }) {
		return netip.Addr{}
	}
	return address
}

// hostOf returns the IP address in a URL, or the zero value if it has a name.
func hostOf(u url.URL) netip.Addr {
	address, _ := netip.ParseAddr(u.Hostname())
	return address.Unmap()
}

func hostHas(a netip.Addr) bool { return a.IsValid() && listen.CheckHostHas(a.String()) == nil }

// apply returns c with the new address in place of the old one. h may be nil.
func (h *hostMove) apply(c *config.Config) *config.Config {
	if h == nil {
		return c
	}
	moved, _ := c.AtAddress(h.from.String(), h.to.String())
	return moved
}

// vacated reports whether a socket is bound to the old address. h may be nil.
func (h *hostMove) vacated(address net.Addr) bool {
	tcp, ok := address.(*net.TCPAddr)
	return h != nil && ok && h.from == tcp.AddrPort().Addr().Unmap()
}

// followHost waits until the host has an address for the member, and makes the member use it. See
// watchHost for mayStop.
func (p *process) followHost(ctx context.Context, mayStop func(context.Context) bool) error {
	configured := configuredAddress(p.config)
	if !configured.IsValid() {
		return nil
	}
	record := readAddressRecord(p.config, configured)
	move, ready := findHostMove(p.config)
	waiting := describeWait(record)
	if !ready {
		p.logger.Warn(waiting)
	}
	for !ready {
		p.status.set(waiting)
		if err := clock.Sleep(ctx, addressCheckPause); err != nil {
			return err
		}
		move, ready = findHostMove(p.config)
	}
	address := configured
	if move != nil {
		address = move.to
		p.move = move
		p.config = move.apply(p.config)
		p.settings.config = p.config
		p.logger.Warn("this host does not have the configured address; using its current address instead",
			"configured", configured.String(), "current", address.String())
	}
	c := p.config
	p.services.start("address check", func(ctx context.Context) error {
		return watchHost(ctx, c, record, address, mayStop, p.logger)
	})
	return nil
}

func describeWait(r addressRecord) string {
	missing := r.Configured.String()
	if r.Interface != "" {
		missing = fmt.Sprintf("%s, and %s has no single new address in its place", r.Address, r.Interface)
	}
	return fmt.Sprintf("waiting for the network: this host does not have the address %s; "+
		"bring up its network, or if the address has changed, replace %s in the configuration and restart", missing, r.Configured)
}

// watchHost keeps the record of a member that uses an address up to date. It fails if the host regains
// the configured address, so that the service manager restarts the member there. A member that
// still has the address that it uses waits for mayStop first.
func watchHost(
	ctx context.Context, c *config.Config, r addressRecord, address netip.Addr, mayStop func(context.Context) bool,
	log *slog.Logger,
) error {
	for failing := false; ; {
		interfaces, err := listen.InterfaceAddresses()
		if err == nil {
			r = r.updated(address, interfaces)
			err = r.store(c)
		}
		if err != nil && !failing {
			log.Warn("failed to record this host's addresses, so a later change of its address may need manual steps", "error", err)
		}
		failing = err != nil
		isRegained := address != r.Configured && hostHas(r.Configured)
		if isRegained && (!hostHas(address) || mayStop(ctx)) {
			return fmt.Errorf("this host has its configured address %s again; the member must be restarted to use it", r.Configured)
		}
		if clock.Sleep(ctx, addressCheckPause) != nil {
			return nil
		}
	}
}
