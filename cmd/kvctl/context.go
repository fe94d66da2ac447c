package main

import (
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/shell"
	"kvd/internal/client/certdir"
	"kvd/internal/doctor"
	"kvd/internal/pki/clientcert"
)

// contextFlag is the only global flag without an environment variable.
const contextFlag = "context"

// applyContext fills in the endpoints and the TLS files from the directory that --context names.
func (p *program) applyContext(flags *pflag.FlagSet) error {
	if !flags.Changed(contextFlag) {
		return nil
	}
	g := &p.globals
	replaced := []string{"endpoints", "discovery-srv", "cacert", "cert", "key"}
	if i := slices.IndexFunc(replaced, flags.Changed); i >= 0 {
		return cli.Failf(cli.ExitBadArgs, "--context cannot be combined with --%s, %s or %s",
			replaced[i], envName(envPrefixes[0], replaced[i]), envName(envPrefixes[1], replaced[i]))
	}
	if g.context == "" {
		return cli.Failf(cli.ExitBadArgs, "--context is empty; check for an unset shell variable")
	}
	dir, err := certdir.Find(g.context, p.contextParents()...)
	if err != nil {
		return cli.Failf(cli.ExitBadArgs, "--context=%s: %w", g.context, err)
	}
	g.endpoints = dir.Endpoints
	g.cacert = dir.CA()
	g.cert = dir.Cert()
	g.key = dir.Key()
	p.shell.ContextFlags = []string{"--cacert=" + shell.Quote(g.cacert), "--cert=" + shell.Quote(g.cert), "--key=" + shell.Quote(g.key)}
	return nil
}

// contextParents returns the directories that hold named contexts, in order of precedence.
func (p *program) contextParents() []string {
	if config := p.getenv("XDG_CONFIG_HOME"); config != "" {
		return []string{filepath.Join(config, "kvctl"), certdir.SystemParent}
	}
	if home := p.getenv("HOME"); home != "" {
		return []string{filepath.Join(home, ".config", "kvctl"), certdir.SystemParent}
	}
	return []string{certdir.SystemParent}
}

// checkOwnCertificate warns if the client certificate has expired, and reports whether it has. On a terminal, it also
// warns in advance. It leaves an unreadable file to the client library.
func (p *program) checkOwnCertificate(now time.Time) (hasExpired bool) {
	path := p.globals.cert
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() { // A pipe can be read only once.
		return false
	}
	validity, err := doctor.ReadValidity(path)
	if err != nil {
		return false
	}
	left := validity.NotAfter.Sub(now)
	switch {
	case left <= 0:
		p.warnf("Warning: the client certificate %s expired at %s\n", path, validity.NotAfter.Local().Format(time.DateTime))
	case p.terminal && left < clientcert.ExpiryWarningPeriod(validity.NotAfter.Sub(validity.NotBefore)):
		p.warnf("Warning: the client certificate %s expires in %s\n", path, doctor.Remaining(validity.NotAfter, now))
	}
	return left <= 0
}
