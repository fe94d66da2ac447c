package units

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"

	"kvd/internal/config"
)

// CheckInherited returns an error if this process has inherited a socket that admits clients whom the
// address list of its service excludes. systemd applies a unit's list only to the sockets that the
// unit itself creates. A service other than the packaged ones is not checked.
func CheckInherited(ctx context.Context) (warnings []string, err error) {
	if os.Getenv("LISTEN_FDS") == "" {
		return nil, nil
	}
	groups := ownCgroups()
	s, unknown := ParseService(serviceIn(groups))
	if unknown == nil {
		warnings, err = s.compareRestrictions(ctx, Show)
		if _, lacking := errors.AsType[config.Errors](err); lacking || err == nil {
			return warnings, err
		}
		warnings, err = s.compareRestrictions(ctx, s.showFromFiles)
	} else if !strings.HasSuffix(groups, "0::/\n") { // A cgroup namespace would hide the name of a packaged service.
		return nil, nil
	}
	// Without D-Bus, only root can query systemd. That query is more reliable than the unit files.
	if verdict := request(ctx, requestRestrictions); !errors.Is(verdict, ErrNoResponse) {
		err = verdict
	}
	return warnings, err
}

// checkRestrictions returns config.Errors if a socket in use bypasses the address list of the service,
// and another error if systemd does not respond.
func (s Service) checkRestrictions(ctx context.Context) error {
	_, err := s.compareRestrictions(ctx, Show)
	return err
}

// showFunc is Show, or a substitute for it.
type showFunc func(ctx context.Context, unit string, names ...string) (Properties, error)

// compareRestrictions is like checkRestrictions. It also returns a warning for each socket that is less
// restricted than the service in a way that may be intended.
func (s Service) compareRestrictions(ctx context.Context, show showFunc) (warnings []string, err error) {
	service, err := readRestrictions(ctx, show, s.unit())
	if err != nil || service.deny == nil && service.filters == nil {
		return nil, err
	}
	var errs config.Errors
	names := slices.Concat(s.Sockets(), strings.Fields(service.unit.Get("TriggeredBy")))
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		socket, err := readRestrictions(ctx, show, name)
		if err != nil {
			return nil, err
		}
		inUse := s.enabled(name) || socket.unit.Get("ActiveState") == "active"
		switch bypassed, isFault := bypassedSettings(service, socket); {
		case !inUse || bypassed == nil:
		case isFault:
			errs = append(errs, config.Error{
				Source:  name,
				Problem: "the socket would bypass the address list of " + s.unit(),
				Suggestion: fmt.Sprintf("give it a list that allows its clients; for the same list, run 'systemctl edit %s' "+
					"and add these lines: [Socket], %s", name, service.addressList),
			})
		default:
			warnings = append(warnings, fmt.Sprintf("%s: its clients are not subject to %s of %s",
				name, strings.Join(bypassed, " and "), s.unit()))
		}
	}
	if errs == nil {
		return warnings, nil
	}
	return warnings, errs
}

// bypassedSettings returns the settings of a service that do not apply to the remote clients of a
// socket. isFault is true if one of them is an address list that was written for those clients.
func bypassedSettings(service, socket restrictions) (settings []string, isFault bool) {
	clients := slices.DeleteFunc(sampleAddresses(service.addressList, socket.addressList), func(client netip.Addr) bool {
		return !slices.ContainsFunc(socket.unit["Listen"], func(at string) bool { return isRemoteClient(client, at) })
	})
	for _, filter := range service.filters {
		if len(clients) > 0 && !slices.Contains(socket.filters, filter) {
			settings = append(settings, filter+"=")
		}
	}
	bypasses := func(a netip.Addr) bool { return service.excludes(a) && !socket.excludes(a) }
	if !slices.ContainsFunc(clients, bypasses) {
		return settings, false
	}
	isExplicit := !slices.ContainsFunc(clients, func(a netip.Addr) bool { return bypasses(a) && !covers(socket.allow, a) })
	hasOwnList := slices.ContainsFunc(clients, socket.excludes) &&
		slices.ContainsFunc(socket.listedIn, func(unit string) bool { return !slices.Contains(service.listedIn, unit) })
	// No client can reach an isolated service except through its sockets, so its list limits only outgoing traffic.
	isIsolated := slices.Contains([]string{"yes", "true", "on", "1"}, service.unit.Get("PrivateNetwork")) ||
		service.allow == nil && slices.Contains(service.deny, netip.PrefixFrom(netip.IPv4Unspecified(), 0))
	return append(settings, "IPAddressDeny="), !isExplicit && !hasOwnList && !isIsolated
}

// isRemoteClient reports whether another host could use an address to connect to a value of the Listen property.
// Sites deny the link-local range to keep services from cloud metadata, so it counts only for a link-local socket.
func isRemoteClient(client netip.Addr, listen string) bool {
	socket, isTCP := parseListenStream(strings.TrimSuffix(listen, " (Stream)")).(*net.TCPAddr)
	if !isTCP || socket.IP.IsLoopback() {
		return false
	}
	sameFamily := socket.IP.Equal(net.IPv6unspecified) || client.Is4() == (socket.IP.To4() != nil)
	return sameFamily && (client.IsGlobalUnicast() || client.IsLinkLocalUnicast() && socket.IP.IsLinkLocalUnicast())
}

// restrictions holds the limits on the incoming traffic of a unit, including those of its slices.
type restrictions struct {
	addressList
	listedIn []string   // the units that contribute to the address list
	filters  []string   // the names of the other settings in use, whose effect on clients kvd cannot evaluate
	unit     Properties // of the unit itself
}

func readRestrictions(ctx context.Context, show showFunc, unit string) (r restrictions, err error) {
	filters := []string{"IPIngressFilterPath", "BPFProgram", "RestrictNetworkInterfaces"}
	p, err := show(ctx, unit, append(filters,
		"IPAddressAllow", "IPAddressDeny", "PrivateNetwork", "Slice", "ActiveState", "Listen", "TriggeredBy")...)
	if err == nil && p.Get("Slice") != "" {
		r, err = readRestrictions(ctx, show, p.Get("Slice"))
	}
	r.unit = p
	allow, allowErr := parsePrefixes(p.Get("IPAddressAllow"))
	deny, denyErr := parsePrefixes(p.Get("IPAddressDeny"))
	if allow != nil || deny != nil {
		r.allow = append(r.allow, allow...)
		r.deny = append(r.deny, deny...)
		r.listedIn = append(r.listedIn, unit)
	}
	for _, name := range filters {
		if strings.Trim(p.Get(name), "~ ") != "" { // "~" is an empty deny list.
			r.filters = append(r.filters, name)
		}
	}
	return r, cmp.Or(err, allowErr, denyErr)
}

// showFromFiles is a showFunc for the properties that readRestrictions needs. It serves a process that
// has inherited sockets, and cannot query systemd.
func (s Service) showFromFiles(_ context.Context, unit string, _ ...string) (Properties, error) {
	p := s.declared(unit)
	p["Slice"] = []string{sliceOf(unit, p["Slice"])}
	p["Listen"] = p["ListenStream"]
	for _, extra := range s.extraSockets() {
		p["TriggeredBy"] = append(p["TriggeredBy"], extra.name)
	}
	if slices.Contains(strings.Split(os.Getenv("LISTEN_FDNAMES"), ":"), cmp.Or(p.Get("FileDescriptorName"), unit)) {
		p["ActiveState"] = []string{"active"}
	}
	return p, nil
}

// sliceOf returns the slice that contains a unit with the given Slice= values, or "" for the root slice.
func sliceOf(unit string, declared []string) string {
	name, isSlice := strings.CutSuffix(unit, ".slice")
	template, _, isInstance := strings.Cut(unit, "@")
	switch {
	case name == "-":
		return ""
	case isSlice: // a-b.slice is in a.slice.
		return cmp.Or(name[:max(strings.LastIndex(name, "-"), 0)], "-") + ".slice"
	case len(declared) > 0:
		return declared[len(declared)-1]
	case isInstance:
		return "system-" + strings.ReplaceAll(template, "-", `\x2d`) + ".slice"
	}
	return "system.slice"
}

// addressList holds the values of IPAddressAllow= and IPAddressDeny=.
type addressList struct{ allow, deny []netip.Prefix }

func (l addressList) excludes(a netip.Addr) bool { return covers(l.deny, a) && !covers(l.allow, a) }

func covers(prefixes []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Contains(a) })
}

// String returns the settings that add the list to a unit, separated by commas.
func (l addressList) String() string {
	join := func(prefixes []netip.Prefix) string { return strings.Trim(fmt.Sprint(prefixes), "[]") }
	if l.allow == nil {
		return "IPAddressDeny=" + join(l.deny)
	}
	return "IPAddressDeny=" + join(l.deny) + ", IPAddressAllow=" + join(l.allow)
}

// parsePrefixes parses an address list in the syntax of systemd.resource-control(5).
func parsePrefixes(value string) (prefixes []netip.Prefix, err error) {
	symbolic := strings.NewReplacer("any", "0.0.0.0/0 ::/0", "localhost", "127.0.0.0/8 ::1/128",
		"link-local", "169.254.0.0/16 fe80::/64", "multicast", "224.0.0.0/4 ff00::/8")
	for word := range strings.FieldsSeq(symbolic.Replace(value)) {
		if a, err := netip.ParseAddr(word); err == nil {
			word = netip.PrefixFrom(a, a.BitLen()).String()
		}
		prefix, err := netip.ParsePrefix(word)
		if err != nil {
			return nil, fmt.Errorf("read the address list %q: %w", value, err)
		}
		prefixes = append(prefixes, prefix.Masked())
	}
	return prefixes, nil
}

// sampleAddresses returns an address from each range within which neither the lists nor isRemoteClient
// distinguish addresses. Such a range begins at the start of a prefix, or just after its end.
func sampleAddresses(a, b addressList) (samples []netip.Addr) {
	special, _ := parsePrefixes("0.0.0.0 localhost link-local fe80::/10 multicast") // The list is valid.
	for _, p := range slices.Concat(special, a.allow, a.deny, b.allow, b.deny) {
		bytes := p.Addr().AsSlice()
		for bit := p.Bits(); bit < p.Addr().BitLen(); bit++ {
			bytes[bit/8] |= 0x80 >> (bit % 8)
		}
		last, _ := netip.AddrFromSlice(bytes)
		samples = append(samples, p.Addr(), last.Next())
	}
	return samples
}
