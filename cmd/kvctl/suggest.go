package main

import (
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
)

// connectionWords are the shell words that make a suggested command reach the same cluster, as the
// same user, as the running command. They contain no password or token.
type connectionWords struct {
	variables []string // select the cluster, and may have been set for this command only
	flags     []string
}

// clusterFlags are the global flags that select a cluster.
var clusterFlags = []string{"endpoints", "discovery-srv", "discovery-srv-name"}

// connectionWordsOf must be called before fromEnvironment sets flags, because a command may not have
// both a flag and its variable.
func connectionWordsOf(fs *pflag.FlagSet, getenv func(string) string) (w connectionWords) {
	for _, name := range slices.Concat(clusterFlags, []string{
		"cacert", "cert", "key", "user", "insecure-transport", "insecure-discovery", "insecure-skip-tls-verify",
	}) {
		f := fs.Lookup(name)
		if f == nil || !f.Changed {
			continue
		}
		value := f.Value.String()
		if list, ok := f.Value.(pflag.SliceValue); ok {
			value = strings.Join(list.GetSlice(), ",")
		}
		if name == "user" {
			value, _, _ = strings.Cut(value, ":")
		}
		w.flags = append(w.flags, "--"+name+"="+cli.Quote(value))
	}
	for _, name := range clusterFlags {
		for _, prefix := range envPrefixes {
			if value := getenv(envName(prefix, name)); value != "" {
				w.variables = append(w.variables, envName(prefix, name)+"="+cli.Quote(value))
				break
			}
		}
	}
	return w
}

// addTo inserts the words into each kvctl command in a message. A command keeps the flags that it has.
func (w connectionWords) addTo(message string) string {
	var out strings.Builder
	done := 0
	for _, at := range regexp.MustCompile(`(?:^|["'\s])(kvctl) ([a-z-]+)`).FindAllStringSubmatchIndex(message, -1) {
		start := at[2]
		end := at[3]
		name := message[at[4]:at[5]]
		isLocal := strings.HasSuffix(message[:start], "sudo ") || slices.Contains([]string{"options", "ui", "client-certificate"}, name)
		isSubject := message[:start] == "Error: " // as in "kvctl defrag takes no arguments"
		// The flags would send "kvctl defrag on each member's host" to the same member every time.
		namesHost := regexp.MustCompile(`^[a-z -]*"? on `).MatchString(message[end:])
		if isLocal || isSubject || namesHost || commandOf([]string{name}) == "" {
			continue
		}
		command, _, _ := strings.Cut(message[end:], "kvctl ")
		command, _, _ = strings.Cut(command, `"`)
		var words []string
		if !strings.Contains(command, " --endpoints") {
			words = slices.Clone(w.variables)
		}
		words = append(words, "kvctl")
		for _, flag := range w.flags {
			if name, _, _ := strings.Cut(flag, "="); !strings.Contains(command, " "+name+"=") && !strings.Contains(command, " "+name+" ") {
				words = append(words, flag)
			}
		}
		out.WriteString(message[done:start] + strings.Join(words, " "))
		done = end
	}
	return out.String() + message[done:]
}
