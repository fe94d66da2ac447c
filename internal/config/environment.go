package config

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"kvd/internal/storage/datadir"
)

// serviceLink matches the NAME=value pairs that Kubernetes adds to a pod's environment for a Service
// such as kvd or etcd-client. Only its value distinguishes NAME_PORT from an option or a misspelled one.
var serviceLink = regexp.MustCompile(
	`^KVD_PORT=|^(KVD|ETCD)_(\w*_)?(SERVICE_(HOST|PORT(_\w*)?)=|PORT_\d+_(TCP|UDP|SCTP)(_\w*)?=|PORT=(tcp|udp|sctp)://)`)

// setEnvironment records the variables, except those of Kubernetes Services. The operator has not
// written them, so they must neither set an option nor be an error.
func (l *loader) setEnvironment(environ []string) {
	for _, pair := range environ {
		name, text, ok := strings.Cut(pair, "=")
		if serviceLink.MatchString(pair) {
			l.config.warn("%s is not read; it looks like a link to a Kubernetes service (enableServiceLinks: false)", name)
		} else if ok {
			l.environ[name] = text
		}
	}
}

// readEnvironment applies the KVD_ variables. An empty variable is treated as unset.
func (l *loader) readEnvironment() {
	byVariable := map[string]*option{}
	known := make([]string, 0, len(l.table))
	for _, o := range l.table {
		byVariable[o.variable()] = o
		known = append(known, o.variable())
	}
	for _, name := range slices.Sorted(maps.Keys(l.environ)) {
		text := l.environ[name]
		if suffix, etcd := strings.CutPrefix(name, etcdPrefix); etcd && !l.asEtcd {
			l.warnAboutEtcdVariable(name, variablePrefix+suffix, byVariable)
			continue
		}
		if !strings.HasPrefix(name, variablePrefix) || text == "" || name == DropInVariable {
			continue
		}
		o := byVariable[name]
		switch {
		case o == nil:
			l.errs = append(l.errs, atVariable(name).newError("", "unknown option",
				didYouMean(name, known)))
		case o.name == "version":
			l.config.warn("%s has no effect", name)
		case l.ignoredWithEtcdFile(o, atVariable(name)):
		default:
			l.assignFromVariable(o, name, text)
		}
	}
}

func (l *loader) assignFromVariable(o *option, name, text string) {
	l.assign(o, text, atVariable(name), func(err error) string {
		return fmt.Sprintf("invalid value %q for %s: %v", o.redact(text), name, err)
	})
}

// warnAboutEtcdVariable warns that an ETCD_ variable is ignored.
func (l *loader) warnAboutEtcdVariable(name, ours string, byVariable map[string]*option) {
	if byVariable[ours] == nil {
		l.config.warn("%s is not read", name)
		return
	}
	l.config.warn("%s is not read; kvd's name for it is %s", name, ours)
}

// missingPassword returns the value of Auth.MissingPassword. An empty value counts, because it is usually the
// result of a template or a shell that has lacked the secret.
func (l *loader) missingPassword() string {
	const option = "initial-root-password-file"
	if from := l.config.Origin(option); from.Layer == FromFlag && l.config.Auth.RootPasswordFile == "" {
		return from.Place + " is empty"
	}
	// Bitnami's image takes an empty password together with this variable as a request for an open cluster.
	allowsNone := slices.Contains([]string{"yes", "true", "1"}, strings.ToLower(l.getenv("ALLOW_NONE_AUTHENTICATION")))
	for _, name := range slices.Sorted(maps.Keys(l.environ)) {
		isEmpty := l.environ[name] == ""
		isForEtcd := strings.HasPrefix(name, etcdPrefix) && strings.Contains(name, "ROOT_PASSWORD")
		switch {
		case isForEtcd && (!isEmpty || !allowsNone):
			return "kvd does not read " + name
		case name == l.names[option].variable() && isEmpty:
			return name + " is empty"
		}
	}
	return ""
}

// checkReplacedEtcd rejects a first start that would put its data outside its volume, or that
// contradicts ETCD_DATA_DIR or ETCD_INITIAL_CLUSTER. Otherwise an operator who replaces only the
// binary, for example in a container, would get an empty database outside the volume, or a separate
// cluster. Unless the binary was invoked as etcd, an option that is set explicitly takes precedence
// over these variables.
func (l *loader) checkReplacedEtcd() {
	c := l.config
	if l.forTool || l.unreadable || c.Proxy.Mode != "off" {
		return
	}
	err := cmp.Or(datadir.CheckRelative(c.Member.DataDir, c.Member.WALDir), datadir.CheckOtherImages(c.Member.DataDir))
	if err != nil {
		l.errs = append(l.errs, Error{Source: "data-dir or wal-dir", Problem: err.Error()})
	}
	if kind, err := datadir.Identify(c.Member.DataDir); err != nil || kind != datadir.Empty {
		return
	}
	chosen := func(option string) bool { return c.Given(option) && !l.asEtcd }
	reject := func(option, problem string) {
		remedy := "unset it, or rename the ETCD_ variables to " + l.names[option].variable() + " and so on"
		// When invoked as etcd, kvd ignores the variables only if there is a configuration file.
		if l.asEtcd {
			remedy = "unset it, or make it agree with " + c.File
		}
		l.errs = append(l.errs, atVariable(etcdVariable(option)).newError(option, problem, remedy))
	}
	if dir := l.getenv("ETCD_DATA_DIR"); dir != "" && !chosen("data-dir") && !sameDirectory(dir, c.Member.DataDir) {
		problem := "kvd ignores this variable and would start with an empty database in " + c.Member.DataDir
		if kind, err := datadir.Identify(dir); err == nil && kind == datadir.Member {
			problem = "the directory contains a member's data, but " + problem
		}
		reject("data-dir", problem)
	}
	const name = "initial-cluster"
	if text := l.getenv("ETCD_INITIAL_CLUSTER"); text != "" && !chosen(name) && !l.bad[name] {
		unread, err := ParseInitialCluster(text)
		if err != nil || !maps.EqualFunc(unread.Members, c.Cluster.Initial.Members, slices.Equal) {
			reject(name, fmt.Sprintf("kvd ignores this variable and would bootstrap a member with %s=%q",
				name, c.Cluster.Initial))
		}
	}
}

func (c *Config) warn(format string, args ...any) {
	c.Warnings = append(c.Warnings, fmt.Sprintf(format, args...))
}
