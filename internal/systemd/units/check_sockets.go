package units

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"kvd/internal/config"
	"kvd/internal/state/member"
	"kvd/internal/storage/vfs"
)

// CheckSockets returns an error for each socket in use that a member with the configuration c would
// reject at startup. It adds a warning to c for each generated socket that the next start will
// move. The argument "file" is the configuration without flags and environment variables; if it is
// nil, CheckSockets reads it from disk.
func (s Service) CheckSockets(ctx context.Context, c, file *config.Config) (errs config.Errors) {
	if file == nil {
		var err error
		if file, err = s.loadFile(); err != nil {
			return nil // c was loaded from the same file, so the file must have just changed.
		}
	}
	for _, u := range s.socketUnits() {
		if u.role == "" || !s.inUse(ctx, u) {
			continue
		}
		addresses := s.addresses(u, file)
		for _, address := range addresses {
			if _, err := c.OptionOfSocket(u.role, parseListenStream(address)); err != nil {
				errs = append(errs, s.mismatch(u, err))
			}
		}
		generated := socketUnit{name: u.name}
		s.applySocketFile(&generated, filepath.Join(generatorDir, u.name+".d", dropIn), true)
		if u.overriddenIn == "" && generated.listen != nil && !member.SameURLs(generated.listen, addresses) {
			c.Warnings = append(c.Warnings, fmt.Sprintf("%s listens on %s, but the configuration now specifies %s; "+
				"\"systemctl restart %s\" moves the socket",
				u.name, describe(generated.listen), describe(addresses), s.Name()))
		}
	}
	// If systemd does not respond to this user, the start checks the restrictions through root.
	lacking, _ := errors.AsType[config.Errors](s.checkRestrictions(ctx))
	return append(errs, lacking...)
}

// describe formats ListenStream= values for a message.
func describe(values []string) string {
	var all []string
	for _, value := range values {
		all = append(all, parseListenStream(value).String())
	}
	return cmp.Or(strings.Join(all, ", "), "no TCP address")
}

// mismatch returns the error for a socket that does not match the configuration.
func (s Service) mismatch(u socketUnit, err error) config.Error {
	f := config.Error{Source: u.overriddenIn, Key: "ListenStream=", Problem: fmt.Sprintf("%s %v", u.name, err)}
	switch {
	case u.overriddenIn == "":
		f.Source = s.configFile()
		f.Suggestion = "the socket units take their addresses from this file, so set the listen addresses here instead " +
			"of in flags, environment variables or another file; or run: systemctl disable --now " + u.name
	case slices.Contains(s.Sockets(), u.name):
		f.Suggestion = fmt.Sprintf("to make the socket use the addresses in %s, run: systemctl revert %s && "+
			"systemctl enable %[2]s", s.configFile(), u.name)
	default:
		f.Suggestion = fmt.Sprintf("to disable this socket, run: systemctl disable --now %s", u.name)
	}
	return f
}

// CheckInherited returns an error if this process has inherited sockets that lack the network
// restrictions of its service. systemd applies a unit's restrictions only to the sockets that the
// unit itself creates. A service other than the packaged ones is not checked.
func CheckInherited(ctx context.Context) error {
	if os.Getenv("LISTEN_FDS") == "" {
		return nil
	}
	groups, _ := os.ReadFile("/proc/self/cgroup") // If it is unreadable, the service is unknown.
	if s, err := ParseService(path.Base(serviceInCgroup.FindString(string(groups)))); err == nil {
		err := s.checkRestrictions(ctx)
		if _, lacking := errors.AsType[config.Errors](err); lacking || err == nil {
			return err
		}
		// Without D-Bus, only root can query systemd.
		return request(ctx, requestRestrictions)
	}
	// A cgroup namespace hides the name of the service, but the server can identify it.
	if vfs.Exists(restartSocket) && strings.HasSuffix(string(groups), "0::/\n") {
		return request(ctx, requestRestrictions)
	}
	return nil
}

var serviceInCgroup = regexp.MustCompile(`/kvd(@[^/\n]+)?\.service`)

// checkRestrictions returns config.Errors if sockets in use lack network restrictions of the service,
// and another error if systemd does not respond.
func (s Service) checkRestrictions(ctx context.Context) error {
	service, err := showRestrictions(ctx, s.unit())
	if err != nil || lackingRestrictions(service, nil) == nil {
		return err
	}
	var errs config.Errors
	names := slices.Concat(s.Sockets(), strings.Fields(service.Get("TriggeredBy")))
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		socket, err := showRestrictions(ctx, name)
		if err != nil {
			return err
		}
		inUse := s.enabled(name) || socket.Get("ActiveState") == "active"
		onNetwork := slices.ContainsFunc(loadedAddresses(socket), func(a string) bool {
			return !strings.ContainsAny(a[:1], "/@")
		})
		if lines := lackingRestrictions(service, socket); inUse && onNetwork && lines != nil {
			errs = append(errs, config.Error{
				Source:  name,
				Problem: fmt.Sprintf("the socket would bypass the network restrictions of %s", s.unit()),
				Suggestion: fmt.Sprintf("run 'systemctl disable --now %s', or run 'systemctl edit %[1]s' and add these "+
					"lines: [Socket], %s",
					name, strings.Join(lines, ", ")),
			})
		}
	}
	if errs == nil {
		return nil
	}
	return errs
}

// otherRestrictions returns the settings that restrict a unit's traffic, apart from the address lists.
func otherRestrictions() []string {
	return []string{
		"IPIngressFilterPath", "IPEgressFilterPath", "BPFProgram", "RestrictNetworkInterfaces",
		"NFTSet", "PrivateNetwork", "NetworkNamespacePath",
	}
}

// showRestrictions returns the properties of a unit. Its restrictions include those of its slices.
func showRestrictions(ctx context.Context, unit string) (Properties, error) {
	restrictions := append(otherRestrictions(), "IPAddressAllow", "IPAddressDeny")
	p, err := Show(ctx, unit, append(restrictions, "Slice", "ActiveState", "Listen", "TriggeredBy")...)
	if err != nil || p.Get("Slice") == "" {
		return p, err
	}
	slice, err := showRestrictions(ctx, p.Get("Slice"))
	for _, name := range restrictions {
		p[name] = append(p[name], slice[name]...)
	}
	return p, err
}

// lackingRestrictions returns the settings that a socket needs in order to be at least as restricted as
// its service.
func lackingRestrictions(service, socket Properties) (lines []string) {
	addresses := func(p Properties, name string) []string { return strings.Fields(p.Get(name)) }
	denied := addresses(service, "IPAddressDeny")
	allowed := addresses(service, "IPAddressAllow")
	deniesAsMuch := covers(addresses(socket, "IPAddressDeny"), denied)
	allowsNoMore := covers(allowed, addresses(socket, "IPAddressAllow"))
	if len(denied) > 0 && !(deniesAsMuch && allowsNoMore) {
		lines = append(lines, "IPAddressDeny="+strings.Join(denied, " "), "IPAddressAllow=")
		if len(allowed) > 0 {
			lines = append(lines, "IPAddressAllow="+strings.Join(allowed, " "))
		}
	}
	// systemd prints a set in any order, and marks an inverted one with a leading "~".
	normal := func(value string) string {
		set, inverted := strings.CutPrefix(value, "~")
		return fmt.Sprint(inverted, slices.Sorted(strings.FieldsSeq(set)))
	}
	for _, name := range otherRestrictions() {
		for _, value := range service[name] {
			isSet := value != "" && value != "no" && value != "~"
			if isSet && !slices.ContainsFunc(socket[name], func(v string) bool { return normal(v) == normal(value) }) {
				lines = append(lines, name+"="+value)
			}
		}
	}
	return lines
}

// covers reports whether each of the inner address prefixes lies within one of the outer ones.
func covers(outer, inner []string) bool {
	for _, text := range inner {
		in, err := netip.ParsePrefix(text)
		contains := func(text string) bool {
			out, _ := netip.ParsePrefix(text) // An invalid prefix contains nothing.
			return out.Contains(in.Addr()) && out.Bits() <= in.Bits()
		}
		if err != nil || !slices.ContainsFunc(outer, contains) {
			return false
		}
	}
	return true
}
