package config

import (
	"strings"

	"kvd/internal/base/userpath"
)

// paths returns the file and directory paths in an option's value.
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

// checkPaths rejects paths that begin with an unexpanded ~ or variable. If a directory with that
// literal name exists, it may contain a member's data, so checkPaths only warns.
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
				l.config.warn("%s: %s: %s is not expanded: %s is under a directory named %[3]q in the working "+
					"directory; use its absolute path",
					from.Place, o.name, u.Prefix, file)
			case o.name == "data-dir" || o.name == "wal-dir":
				l.errs = append(l.errs, from.newError(o.name, u.Error(),
					"if a member has already run with this setting, its data is under the directory where it was "+
						"started; use that path"))
			default:
				l.errs = append(l.errs, from.newError(o.name, u.Error(), ""))
			}
		}
	}
}
