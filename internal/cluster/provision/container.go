package provision

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/internal/config"
)

// This file adapts the commands to a member that has no configuration file or no systemd, as in a container.

// adaptToHost prepares a command that can do without the package's configuration file and service.
// It leaves ConfigFile empty if only variables configure the member.
func (o *Options) adaptToHost() error {
	if o.lacksDefaultFile() {
		o.ConfigFile = o.getenv("KVD_CONFIG_FILE")
		// The default data directory is a guess, because the member may get another from a flag.
		if o.ConfigFile == "" && o.getenv("KVD_DATA_DIR") == "" {
			return errors.New("cannot read " + config.DefaultFile + ", and KVD_DATA_DIR is not set; " +
				"name the member's file with --config-file, or pass all of its settings as KVD_ variables " +
				"(this command reads neither the member's flags nor ETCD_ variables)")
		}
	}
	if o.ConfigFile == os.DevNull {
		o.ConfigFile = ""
	}
	o.NoStart = o.NoStart || o.ConfigFile == ""
	return nil
}

// lacksDefaultFile reports whether the command is to use the default configuration file, whose directory is missing.
func (o *Options) lacksDefaultFile() bool {
	_, err := os.Lstat(filepath.Dir(config.DefaultFile))
	return o.ConfigFile == config.DefaultFile && errors.Is(err, fs.ErrNotExist)
}

// lacksService reports whether there can be no unit that runs the member.
func (o *Options) lacksService() bool { return o.ConfigFile == "" || !hasSystemctl() }

func hasSystemctl() bool {
	_, err := exec.LookPath("systemctl")
	return !errors.Is(err, exec.ErrNotFound)
}

func (o *Options) getenv(name string) string {
	for _, pair := range o.Environ {
		if value, found := strings.CutPrefix(pair, name+"="); found {
			return value
		}
	}
	return ""
}

// errNoConfigFile means that a command has to change settings, but has no file for them.
var errNoConfigFile = errors.New("this command has to write the member's settings, but there is no configuration file; " +
	"name a writable one with --config-file, or set the member's name and URLs in KVD_ variables, as the container guide shows")

// startAdvice returns the command that starts the member, in parentheses after a space, or "" if it is unknown.
func (s setup) startAdvice() string {
	if s.options.lacksService() {
		return ""
	}
	return " (systemctl start " + s.service.unit + ")"
}

// hasBackupVariable reports whether the backup targets come from a container's variable, which only the operator
// can change. On a host with a service, the variable would be the shell's, and not the member's.
func (s setup) hasBackupVariable() bool {
	return s.options.lacksService() && s.options.getenv("KVD_BACKUP") != ""
}

// askForBackupVariable tells the operator how to complete the move.
func (m backupMove) askForBackupVariable(out Printer) {
	out.Printf("The restored cluster has NO BACKUP until you set this variable for every member:\n\nKVD_BACKUP=%s\n",
		strings.Join(m.to, ","))
}

// resume continues after an earlier run has restored the member. That run may have ended before the operator saw
// the new value of KVD_BACKUP.
func (r *restoration) resume(ctx context.Context) error {
	isForeign := func(url string) bool {
		owner := ownerOfTarget(ctx, url)
		return owner != "" && owner != r.local.cluster.String()
	}
	if r.hasBackupVariable() && slices.ContainsFunc(r.config.Backup.Targets, isForeign) {
		move := r.planBackup(time.Now())
		if err := move.prepare(ctx, r.setup); err != nil {
			return err
		}
		move.askForBackupVariable(r)
	}
	return r.recovery.run(ctx)
}

// askForStartAndRejoin ends a recovery without a configuration file. It cannot rely on a second run for the
// next steps, because the member may have no local socket.
func (r *recovery) askForStartAndRejoin() {
	r.Printf("Start this member now, and keep the others stopped. Once it serves, run this with the volume and the\n"+
		"variables of each other member, and start that member before you continue with the next:\n\n  %s\n\n"+
		"With authentication, add --user=root and set KVD_PASSWORD. With a private CA, add --cacert.", r.rejoinCommand())
}
