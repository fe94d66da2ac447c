// Package userpath detects paths that rely on shell expansion but did not pass through a shell,
// such as ~/kvd in a configuration file, --flag=~/kvd on a command line, or $HOME/kvd in a systemd
// unit. It does not expand them, because the service and the administrator have different home
// directories.
package userpath

import (
	"fmt"
	"os"
	"strings"
)

// Unexpanded is a path that begins with a prefix that a shell would have expanded.
type Unexpanded struct {
	Path   string
	Prefix string // ~, ~user, $NAME or ${NAME}
	// Exists is true if the working directory has an entry named Prefix. The literal path may then
	// already be in use, and must keep its meaning.
	Exists bool
	Meant  string // the expansion of Path, or "" if unknown
}

// Check returns an Unexpanded if path begins with ~ or a variable, and nil otherwise.
func Check(path string, getenv func(string) string) *Unexpanded {
	prefix, _, nested := strings.Cut(path, "/")
	var value string
	switch name, isVariable := variable(prefix); {
	case isVariable:
		value = getenv(name)
	case prefix == "~":
		value = getenv("HOME")
	case nested && strings.HasPrefix(prefix, "~"): // another user's home
	default:
		return nil
	}
	u := &Unexpanded{Path: path, Prefix: prefix}
	if value != "" {
		u.Meant = value + path[len(prefix):]
	}
	_, err := os.Lstat(prefix)
	u.Exists = err == nil
	return u
}

// Error describes the problem and suggests the full path.
func (u *Unexpanded) Error() string {
	text := fmt.Sprintf("%s is not expanded here, so %s would be below a directory named %[1]q; write the full path",
		u.Prefix, u.Path)
	if u.Meant != "" {
		text += ", like " + u.Meant
	}
	return text
}

// variable extracts NAME from $NAME or ${NAME}.
func variable(word string) (name string, ok bool) {
	name, ok = strings.CutPrefix(word, "$")
	if strings.HasPrefix(name, "{") && strings.HasSuffix(name, "}") {
		name = name[1 : len(name)-1]
	}
	return name, ok && name != "" && !strings.ContainsFunc(name, func(r rune) bool {
		return r != '_' && (r < '0' || r > '9') && (r < 'A' || r > 'Z') && (r < 'a' || r > 'z')
	})
}
