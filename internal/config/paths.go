package config

import (
	"strings"

	"kvd/internal/userpath"
)

// paths returns the files and directories that an option names.
func (o *option) paths(c *Config) []string {
	switch {
	case o.name == "log-outputs":
		return c.Log.Outputs
	case o.name == "auth-token":
		var keys []string
		for part := range strings.SplitSeq(c.Auth.Token, ",") {
			if name, file, _ := strings.Cut(part, "="); name == "pub-key" || name == "priv-key" {
				keys = append(keys, file)
			}
		}
		return keys
	case o.is(path), strings.HasPrefix(o.accepts, "path"):
		return []string{o.value.text()}
	}
	return nil
}

// checkPaths refuses a ~ or a variable at the beginning of a path that was given. Where there
// is a directory of that name, a member may have its data in it, and goes on with a warning.
func (l *loader) checkPaths() {
	for _, o := range l.table {
		from, given := l.places[o.name]
		if !given {
			continue
		}
		for _, file := range o.paths(l.config) {
			u := userpath.Check(file, l.getenv)
			switch {
			case u == nil:
			case u.Exists:
				l.config.warn("%s: %s: %s is not expanded: %s is below the directory named %[3]q in the working directory; write the full path of that",
					from.Place, o.name, u.Prefix, file)
			case o.name == "data-dir" || o.name == "wal-dir":
				l.faults = append(l.faults, from.fault(o.name, u.Error(),
					"if a member has run with this already, its data is below the directory where it was started: write that path"))
			default:
				l.faults = append(l.faults, from.fault(o.name, u.Error(), ""))
			}
		}
	}
}
