package cli

import (
	"fmt"
	"slices"
	"strings"

	"kvd/internal/base/shell"
)

// OwnCommands returns the commands that only the given binary, kvd or kvctl, has. For a group that
// both have, it lists the individual subcommands. A test in each binary checks that its list is
// complete.
func OwnCommands(program string) []string {
	if program == "kvd" {
		return []string{
			"backup", "config", "gateway", "hashkv", "import-config", "migrate", "restore", "systemd", "takeover", "wal",
			"cluster create", "cluster join", "cluster recover", "cluster reset", "member rejoin",
		}
	}
	return []string{
		"alarm", "auth", "client-certificate", "compaction", "del", "doctor", "downgrade", "elect", "endpoint", "get", "lease",
		"lock", "make-mirror", "move-leader", "options", "put", "role", "status", "support", "top", "txn", "ui", "user", "watch",
		"diff", "edit", "export", "find", "history", "import", "locks", "ls",
		"check datascale", "check perf",
		"cluster authority", "cluster certificates", "cluster certify", "cluster invitations", "cluster invite", "cluster raise-version",
		"cluster restart", "cluster revoke", "cluster rotate", "cluster uninvite",
		"member add", "member list", "member may-stop", "member promote", "member remove", "member update",
		"snapshot save",
	}
}

// Redirect returns a hint if args name a command of the other binary, and "" otherwise. Arguments
// may contain secrets, so the hint repeats them only on a terminal.
func Redirect(program string, args []string, terminal bool) string {
	other := "kvd"
	where := ", on the member's host"
	if program == "kvd" {
		other, where = "kvctl", ""
	}
	words := operands(args)
	for _, command := range OwnCommands(other) {
		name := strings.Fields(command)
		if len(words) < len(name) || !slices.Equal(words[:len(name)], name) {
			continue
		}
		line := command
		if terminal {
			line = shell.Quote(args...)
		} else if len(args) > len(name) {
			line += " …"
		}
		return fmt.Sprintf("that is a command of %s%s: %[1]s %[3]s", other, where, line)
	}
	return ""
}

// operands returns the positional arguments. It does not know the flags, so it assumes that every
// flag without "=" takes the next word as its value.
func operands(args []string) (words []string) {
	for i, arg := range args {
		isValue := i > 0 && strings.HasPrefix(args[i-1], "-") && !strings.Contains(args[i-1], "=")
		if !isValue && !strings.HasPrefix(arg, "-") {
			words = append(words, arg)
		}
	}
	return words
}
