package config

import (
	"fmt"
	"strings"
)

// This file accepts the --experimental-… flags of etcd 3.5 and 3.6, which etcd 3.7 has renamed.

// experimentalOption returns the option that has replaced an experimental flag, and warns of the old
// name. It returns nil if there is no such option.
func (l *loader) experimentalOption(flag string) *option {
	name, ok := strings.CutPrefix(flag, "experimental-")
	o := l.names[name]
	if !ok || o == nil || o.is(secret) { // RedactCommandLine would not redact a secret under this name
		return nil
	}
	l.config.warn("--%s is deprecated; use --%s", flag, name)
	return o
}

// experimentalGate translates a boolean experimental flag to the feature gate that has replaced it,
// and warns of the old name.
func (l *loader) experimentalGate(from location, flag, gate, text string, given bool) assignment {
	if !given {
		text = "true"
	}
	l.config.warn("--%s is deprecated; use --feature-gates=%s=%s", flag, gate, text)
	return assignment{l.names["feature-gates"], gate + "=" + text, from, func(error) string {
		return fmt.Sprintf("invalid boolean value %q for -%s", text, flag)
	}}
}
