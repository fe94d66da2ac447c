package daemon

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/user"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/backup"
	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/credential"
	"kvd/internal/pki"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/transport/listen"
)

// Validate returns the problems that would prevent a start with a syntactically valid
// configuration: problems with its files, its directories and the member's place in the cluster. It
// calls the same functions as startup and changes nothing on disk.
//
// An expired certificate does not prevent a start, so it is only added to c.Warnings. An unreadable
// backup key does not prevent a start either, but is reported as an error because no backup would
// be sent.
func Validate(c *config.Config) config.Errors { return validate(c, false) }

// ValidateAsService is like Validate, for a process that runs with the service's user and sandbox.
// A file that it cannot read is therefore an error. It also checks the running member's data
// against this version's limits.
func ValidateAsService(ctx context.Context, c *config.Config) config.Errors {
	return slices.Concat(validate(c, true), validateResources(c), validateAddressSpace(c), validateRunning(ctx, c))
}

func validate(c *config.Config, asService bool) config.Errors {
	v := &validation{config: c, asService: asService, logger: slog.New(slog.DiscardHandler)}
	kind, err := kindOf(c)
	v.report("data-dir", err)
	v.report("service record", validateRecord(c, asService))
	if !isCredential(c.Auth.Token) {
		_, err := newAuthentication(c.Auth, v.logger)
		v.report("auth-token", err)
	}
	v.report("auto-rejoin-dir", checkRejoinDir(c))
	v.checkCertificates(kind)
	if err == nil && kind != datadir.Proxy {
		o := identityOptions(c)
		// Skip a directory that systemd creates. A derived, absolute path is one.
		derived := c.Origin("data-dir").Layer == config.Derived && filepath.IsAbs(o.DataDir)
		if !derived && !awaitsSystemd(o.DataDir) {
			v.report("data-dir", o.Paths().Writable())
		}
		v.report("initial-cluster", o.Precheck())
		if warning := o.IgnoredInitialClusterWarning(); warning != "" {
			c.Warnings = append(c.Warnings, warning)
		}
		// The member would start, but could not reach its cluster.
		if lost := lostSettings(c); lost != "" && asService {
			v.report("peer-cert-file", errors.New(lost))
		} else if lost != "" {
			c.Warnings = append(c.Warnings, lost)
		}
		if kind == datadir.Empty && !o.Existing {
			v.checkRootPassword()
		}
		if key := c.Backup.KeyFile; len(c.Backup.Targets) > 0 && !isCredential(key) {
			_, err := backup.ReadKeys(key)
			v.report("backup-key-file", err)
		}
	}
	return v.faults
}

// isCredential reports whether a value refers to a systemd credential, which only the service can
// read.
func isCredential(value string) bool { return strings.Contains(value, "credential:") }

type validation struct {
	config    *config.Config
	asService bool // this process has the permissions of the service
	logger    *slog.Logger
	faults    config.Errors
}

// report records err, if it is not nil, as a problem with an option. A permission error is only a
// warning for an unprivileged user, because the service may have access.
func (v *validation) report(option string, err error) {
	var file *fs.PathError
	isDenied := errors.Is(err, fs.ErrPermission) && errors.As(err, &file)
	switch {
	case err == nil:
	case isDenied && os.Geteuid() != 0 && !v.asService:
		v.warn("%s: not checked, because that requires root or the service's user: %v", option, err)
	case isDenied && awaitsSystemd(file.Path):
		v.warn("%s: not checked, because systemd gives the directory to the service's user only at the next start: %v", option, err)
	default:
		source := "the configuration"
		if from := v.config.Origin(option); from.Layer != config.FromDefault {
			source = from.Place
		}
		v.faults = append(v.faults, config.Error{Source: source, Key: option, Problem: err.Error()})
	}
}

// warn records a problem that does not prevent a start.
func (v *validation) warn(format string, args ...any) {
	v.config.Warnings = append(v.config.Warnings, fmt.Sprintf(format, args...))
}

// checkRootPassword checks initial-root-password-file for a member without data.
func (v *validation) checkRootPassword() {
	file := v.config.Auth.RootPasswordFile
	if rejoin, _ := bootstrap.ReadRejoin(v.config.Member.DataDir); rejoin != nil {
		return
	}
	if file == "" {
		v.report(rootPasswordOption, missingPasswordError(v.config.Auth))
		return
	}
	exposed := plaintextPorts{addresses: PlaintextURLs(v.config.Listen)}
	v.report(rootPasswordOption, exposed.authError())
	if !isCredential(file) {
		_, err := credential.ReadPassword(file)
		v.report(rootPasswordOption, err)
	}
}

// checkCertificates loads the TLS files that startup would load.
func (v *validation) checkCertificates(kind datadir.Kind) {
	c := v.config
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
		loaded, err := newTLSFiles(side.name, f, nil, tlsPolicy(c, side.files), v.logger)
		if err != nil {
			v.report(side.option, err)
			continue
		}
		now := time.Now()
		for _, x := range loaded.Expiries() {
			if x.At.Before(now) {
				v.warn("the %s of %s TLS has expired: %s", x.What, side.name, x.File)
			}
		}
	}
}

// remedyJoinAgain is the advice for a member of a cluster with the built-in CA that has lost its settings
// or its certificates.
const remedyJoinAgain = "run 'echo TOKEN | kvd cluster join -' here with a token from 'kvctl cluster invite' " +
	"('kvd cluster create' if this is the only member); the data is kept"

// OpenCopy opens a copy of the member's data directory as a start would, but contacts no peer. It
// reports whether authentication is enabled in the copy. The WAL must be in its default place within dir.
func OpenCopy(ctx context.Context, c *config.Config, dir string) (authEnabled bool, err error) {
	o := identityOptions(c)
	o.DataDir = dir
	o.WALDir = ""
	o.Store.NoSync = true
	o.Log.NoSync = true
	o.Machine = (&settings{config: c}).machineOptions()
	opened, err := bootstrap.Open(ctx, o)
	if err != nil {
		return false, err
	}
	return opened.Machine.View().Users.Enabled(), opened.Close()
}

// lostSettings returns a warning if the data directory was set up by "kvd cluster" but the
// configuration lacks the matching settings, for example after the package was purged. Otherwise it
// returns "".
func lostSettings(c *config.Config) string {
	certificates := filepath.Join(c.Member.DataDir, pki.TLSDirectory)
	isSetUp := vfs.Exists(filepath.Join(certificates, pki.PeerFile)) && vfs.Exists(filepath.Join(c.Member.DataDir, "member"))
	if !isSetUp || c.PeerTLS.CertFile != "" || c.PeerTLS.Auto {
		return ""
	}
	return fmt.Sprintf("%s contains the certificates of a member set up by 'kvd cluster', "+
		"but the configuration has none of its settings, so other members cannot reach this one; "+
		"restore the configuration, or %s", certificates, remedyJoinAgain)
}

// WarnAboutPermissions repeats Validate with the file permissions of a service's user, and adds the problems
// to c.Warnings. They are only warnings, because the unit may grant further groups or capabilities.
// It does nothing unless it runs as root and the user exists.
func WarnAboutPermissions(c *config.Config, name string) {
	u, err := user.Lookup(name)
	if err != nil || os.Geteuid() != 0 {
		return
	}
	var found config.Errors
	theirs := *c
	if err := runAsUser(u, func() { found = append(unreadableDropIns(c), validate(&theirs, false)...) }); err != nil {
		c.Warnings = append(c.Warnings, fmt.Sprintf("cannot check what the user %s can read: %v", u.Username, err))
	}
	for _, f := range found {
		c.Warnings = append(c.Warnings, fmt.Sprintf("for the user %s, which the service runs as: %v", u.Username, f))
	}
}

// unreadableDropIns reports the drop-in files, and their directory, that the caller may not read. It reports nothing
// if the caller may not read the main file either, because the unit then grants a further group, as after a takeover.
func unreadableDropIns(c *config.Config) (errs config.Errors) {
	for _, path := range append([]string{c.File, config.DropInDir(c.File)}, c.DropIns...) {
		file, err := os.OpenFile(path, os.O_RDONLY|unix.O_NONBLOCK, 0)
		switch {
		case err == nil:
			file.Close()
		case !errors.Is(err, fs.ErrPermission):
		case path == c.File:
			return nil
		default:
			errs = append(errs, config.Error{Source: "the configuration", Problem: err.Error()})
		}
	}
	return errs
}

// runAsUser calls f with the file system permissions of a user. It requires root.
func runAsUser(u *user.User, f func()) error {
	uid, err := strconv.Atoi(u.Uid)
	if err != nil {
		return err
	}
	gid, err := strconv.Atoi(u.Gid)
	if err != nil {
		return err
	}
	texts, err := u.GroupIds()
	if err != nil {
		return err
	}
	var groups []int
	for _, text := range texts {
		if id, err := strconv.Atoi(text); err == nil {
			groups = append(groups, id)
		}
	}
	done := make(chan error, 1)
	go func() {
		runtime.LockOSThread() // Never unlock the thread, so that it exits along with its changed credentials.
		err := unix.Setgroups(groups)
		if err == nil {
			_, err = unix.SetfsgidRetGid(gid)
		}
		if err == nil {
			_, err = unix.SetfsuidRetUid(uid)
		}
		if err == nil {
			f()
		}
		done <- err
	}()
	return <-done
}
