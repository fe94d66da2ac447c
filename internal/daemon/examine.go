package daemon

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/internal/backup"
	"kvd/internal/config"
	"kvd/internal/datadir"
	"kvd/internal/listen"
)

// Examine looks for what a start with a configuration would be refused for, beyond
// what the configuration says itself: its files, its directories and its place in the
// cluster. It judges by the functions that the start calls, and changes nothing. What
// has expired does not keep a member from starting, and is a warning.
// A key of the backup that cannot be read does not either, but is a fault: nothing is sent.
func Examine(c *config.Config) config.Faults {
	faults := examine(c, false)
	if len(faults) == 0 {
		warnOfUser(c)
	}
	return faults
}

// ExamineAsService is Examine for a process that has the service's user and sandbox, so a file that it
// cannot read is a fault. It also checks the running member's data against this version's limits.
func ExamineAsService(ctx context.Context, c *config.Config) config.Faults {
	return slices.Concat(examine(c, true), examineResources(c), examineRunning(ctx, c))
}

func examine(c *config.Config, asService bool) config.Faults {
	e := &examination{config: c, asService: asService, log: slog.New(slog.DiscardHandler)}
	kind, err := KindOf(c)
	e.found("data-dir", err)
	if !isCredential(c.Auth.Token) {
		_, err := newAuthentication(c.Auth, e.log)
		e.found("auth-token", err)
	}
	e.certificates(kind)
	if err == nil && kind != datadir.Proxy {
		o := identityOptions(c)
		if c.Origin("data-dir").Layer != config.Derived || !filepath.IsAbs(o.DataDir) { // else systemd makes it
			e.found("data-dir", o.Paths().Writable())
		}
		e.found("initial-cluster", o.Precheck())
		if warning := o.FoundedAlone(); warning != "" {
			c.Warnings = append(c.Warnings, warning)
		}
		if lost := lostSettings(c); lost != "" && asService { // it would start, but outside of its cluster
			e.found("peer-cert-file", errors.New(lost))
		} else if lost != "" {
			c.Warnings = append(c.Warnings, lost)
		}
		if key := c.Backup.KeyFile; len(c.Backup.Targets) > 0 && !isCredential(key) {
			_, err := backup.ReadKeys(key)
			e.found("backup-key-file", err)
		}
	}
	return e.faults
}

// isCredential reports whether a value names a credential of systemd, which is there for the
// service alone.
func isCredential(value string) bool { return strings.Contains(value, "credential:") }

type examination struct {
	config    *config.Config
	asService bool // this process has the permissions of the service
	log       *slog.Logger
	faults    config.Faults
}

// found notes what is wrong with an option. What this user may not look at, the
// service may.
func (e *examination) found(option string, err error) {
	var file *fs.PathError
	switch {
	case err == nil:
	case errors.Is(err, fs.ErrPermission) && errors.As(err, &file) && os.Geteuid() != 0 && !e.asService:
		e.config.Warnings = append(e.config.Warnings, fmt.Sprintf("%s: not looked at, which takes root or the user of the service: %v", option, err))
	default:
		source := "the configuration"
		if from := e.config.Origin(option); from.Layer != config.FromDefault {
			source = from.Place
		}
		e.faults = append(e.faults, config.Fault{Source: source, Key: option, Problem: err.Error()})
	}
}

// certificates reads the files of TLS that a start reads.
func (e *examination) certificates(kind datadir.Kind) {
	c := e.config
	clients := slices.Concat(c.Listen.Client, c.Listen.ClientHTTP, c.Listen.Metrics)
	for _, side := range []struct {
		option, name string
		files        config.Certificates
		read         bool
	}{
		{"cert-file", "client", c.ClientTLS, slices.ContainsFunc(clients, listen.Secure) || kind == datadir.Proxy},
		{"peer-cert-file", "peer", c.PeerTLS, true},
	} {
		f := tlsFileNames(side.files)
		if !side.read || f == (listen.Files{}) || isCredential(fmt.Sprint(f)) {
			continue
		}
		made, err := newTLSFiles(side.name, f, tlsTerms(c, side.files), e.log)
		if err != nil {
			e.found(side.option, err)
			continue
		}
		now := time.Now()
		for _, x := range made.Expiries() {
			if x.At.Before(now) {
				c.Warnings = append(c.Warnings, fmt.Sprintf("the %s of %s TLS has expired: %s", x.What, side.name, x.File))
			}
		}
	}
}
