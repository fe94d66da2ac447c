package units

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/config"
	"kvd/internal/state/member"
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
	warnings, err := s.compareRestrictions(ctx, Show)
	c.Warnings = append(c.Warnings, warnings...)
	lacking, _ := errors.AsType[config.Errors](err)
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
