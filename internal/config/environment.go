package config

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"kvd/internal/datadir"
)

// serviceLink matches what Kubernetes puts into the environment of a pod
// when a service is called kvd. That is no fault.
var serviceLink = regexp.MustCompile(`^KVD_(SERVICE_(HOST|PORT(_.*)?)|PORT(_\d+_(TCP|UDP)(_.*)?)?)$`)

// readEnvironment takes the KVD_ variables over. An empty one counts as not
// set.
func (l *loader) readEnvironment() {
	byVariable := map[string]*option{}
	known := make([]string, 0, len(l.table))
	for _, o := range l.table {
		byVariable[o.variable()] = o
		known = append(known, o.variable())
	}
	for _, name := range slices.Sorted(maps.Keys(l.environ)) {
		text := l.environ[name]
		if suffix, etcd := strings.CutPrefix(name, "ETCD_"); etcd {
			l.warnOfEtcdVariable(name, variablePrefix+suffix, byVariable)
			continue
		}
		if !strings.HasPrefix(name, variablePrefix) || text == "" {
			continue
		}
		o := byVariable[name]
		switch {
		case o == nil && serviceLink.MatchString(name):
			l.config.warn("%s is not an option; it looks like a link to a Kubernetes service (enableServiceLinks: false)", name)
		case o == nil:
			l.faults = append(l.faults, atVariable(name).fault("", "unknown option",
				didYouMean(name, known)))
		case o.name == "version":
			l.config.warn("%s has no effect", name)
		case l.ignoredBesideEtcdFile(o, atVariable(name)):
		default:
			l.assign(o, text, atVariable(name), func(err error) string {
				return fmt.Sprintf("invalid value %q for %s: %v", o.shown(text), name, err)
			})
		}
	}
}

// warnOfEtcdVariable warns of a variable that etcd would have read.
func (l *loader) warnOfEtcdVariable(name, ours string, byVariable map[string]*option) {
	if byVariable[ours] == nil {
		l.config.warn("%s is not read", name)
		return
	}
	l.config.warn("%s is not read; kvd's name for it is %s", name, ours)
}

// checkEtcdDataDir refuses to begin without data where etcd had some: an operator who replaces only the program, in a container
// for one, would have an empty store.
func (l *loader) checkEtcdDataDir() {
	const name = "ETCD_DATA_DIR"
	c := l.config
	if l.forTool || l.environ[name] == "" || c.Given("data-dir") || c.Proxy.Mode != "off" {
		return
	}
	left, err := datadir.Identify(l.environ[name])
	if err != nil || left != datadir.Member {
		return
	}
	if kind, err := datadir.Identify(c.Member.DataDir); err != nil || kind != datadir.Empty {
		return
	}
	l.faults = append(l.faults, atVariable(name).fault("data-dir",
		fmt.Sprintf("there is the data of a member, and kvd would begin without any, in %s: it does not read this variable", c.Member.DataDir),
		"rename all of them, to KVD_DATA_DIR and so on"))
}

func (c *Config) warn(format string, args ...any) {
	c.Warnings = append(c.Warnings, fmt.Sprintf(format, args...))
}
