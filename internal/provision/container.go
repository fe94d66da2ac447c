package provision

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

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
	"name a writable one with --config-file, or set the member's name and URLs in KVD_ variables, as the example Compose file does")

// askForStartAndRejoin ends a recovery without a configuration file. It cannot rely on a second run for the
// next steps, because the member may have no local socket.
func (r *recovery) askForStartAndRejoin() {
	r.Printf("Start this member now, and keep the others stopped. Once it serves, run this with the volume and the\n"+
		"variables of each other member, and start that member before you continue with the next:\n\n  %s\n\n"+
		"With authentication, add --user=root and set KVD_PASSWORD. With a private CA, add --cacert.", r.rejoinCommand())
}
