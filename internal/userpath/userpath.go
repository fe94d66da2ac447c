// Package userpath finds paths that were written for a shell which never saw them: ~/kvd
// in a file or behind --flag=, $HOME/kvd in a unit. Nothing is expanded here, because the
// service and its administrator have different homes and would mean different directories.
package userpath

import (
	"fmt"
	"os"
	"strings"
)

// Unexpanded is a path that begins with what a shell would have replaced.
type Unexpanded struct {
	Path   string
	Prefix string // ~, ~user, $NAME or ${NAME}
	// Exists says that the working directory has an entry called Prefix. Then the path may be
	// in use as it stands, and must keep its meaning.
	Exists bool
	Meant  string // what a shell would make of Path; "": not known
}

// Check returns nil for a path that means what it says.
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

// Error says what is wrong, and what to write.
func (u *Unexpanded) Error() string {
	text := fmt.Sprintf("%s is not expanded here, so %s would be below a directory named %[1]q; write the full path", u.Prefix, u.Path)
	if u.Meant != "" {
		text += ", like " + u.Meant
	}
	return text
}

// variable returns NAME of $NAME or ${NAME}.
func variable(word string) (name string, ok bool) {
	name, ok = strings.CutPrefix(word, "$")
	if strings.HasPrefix(name, "{") && strings.HasSuffix(name, "}") {
		name = name[1 : len(name)-1]
	}
	return name, ok && name != "" && !strings.ContainsFunc(name, func(r rune) bool {
		return r != '_' && (r < '0' || r > '9') && (r < 'A' || r > 'Z') && (r < 'a' || r > 'z')
	})
}
