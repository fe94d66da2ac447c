package config

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"kvd/internal/base/textfile"
	"kvd/internal/config/etcdconfig"
)

const etcdPrefix = "ETCD_"

// etcdVariable returns the name of etcd's environment variable for a flag.
func etcdVariable(flag string) string { return etcdPrefix + variableSuffix(flag) }

// LoadAsEtcd is like Load, but for a binary that was invoked as etcd. It accepts the flags and
// ETCD_ variables of etcd 3.5 to 3.7, and combines them by etcd's rules:
//
//   - A configuration file is in etcd's format, and replaces etcd's flags and variables.
//   - Without a file, a flag and its variable must not both be set.
//   - The data directory defaults to NAME.etcd.
//
// kvd's own flags and the KVD_ variables apply as well. If a kvd.toml is in use, LoadAsEtcd is the
// same as Load.
func LoadAsEtcd(args, environ []string, readFile ReadFile) (*Config, error) {
	l := newLoader(environ)
	l.asEtcd = true
	l.addRemovedOptions()
	line := l.parseArgs(args)
	if line.help {
		return nil, ErrHelp
	}
	text, _ := line.last("version")
	if version, _ := strconv.ParseBool(text); version && len(l.errs) == 0 {
		return nil, ErrVersion // the file and the variables do not matter
	}
	if l.usesKvdFile(readFile, line, environ) {
		return Load(args, environ, readFile)
	}
	if !l.readEtcdFile(readFile, line) {
		l.readFile(readFile, line)
	}
	l.readEtcdVariables(line)
	return l.finish(line, defaultHost)
}

// usesKvdFile reports whether a TOML file is named or, in the absence of any ETCD_ variable, the default
// file exists. A host with such a file relies on kvd's rules, even if it starts kvd through a link
// named etcd. The variables of a Kubernetes Service count only if flags are given too. Such a member
// has always had etcd's rules, and the file would give it another data directory.
func (l *loader) usesKvdFile(read ReadFile, line commandLine, environ []string) bool {
	name, given := line.last("config-file")
	name = cmp.Or(name, l.getenv("KVD_CONFIG_FILE"))
	if given || name != "" {
		return strings.HasSuffix(name, ".toml")
	}
	for _, pair := range environ {
		if strings.HasPrefix(pair, etcdPrefix) && (len(line.assignments) > 0 || !serviceLink.MatchString(pair)) {
			return false
		}
	}
	_, err := read(DefaultFile)
	return err == nil
}

// readEtcdFile reads the file that --config-file or ETCD_CONFIG_FILE names. It returns false if
// neither names one.
func (l *loader) readEtcdFile(read ReadFile, line commandLine) bool {
	const option = "config-file"
	from := atFlag(option)
	name, _ := line.last(option)
	if name == "" {
		from = atVariable(etcdVariable(option))
		name = l.getenv(etcdVariable(option))
	}
	if name == "" {
		return false
	}
	data, err := read(name)
	if err == nil {
		data, err = textfile.Decode(data)
	}
	if err != nil {
		l.rejectFile(from.newError(option, fmt.Sprintf("cannot read %s: %v", name, err), quotingHint(text{}, name)))
		return true
	}
	l.config.File = name
	l.parseEtcdFile(name, data)
	return true
}

// readEtcdVariables applies the ETCD_ variables. As in etcd, unknown names are not errors.
func (l *loader) readEtcdVariables(line commandLine) {
	for _, name := range slices.Sorted(maps.Keys(l.environ)) {
		flag := strings.ToLower(strings.ReplaceAll(strings.TrimPrefix(name, etcdPrefix), "_", "-"))
		if !strings.HasPrefix(name, etcdPrefix) || flag == "config-file" {
			continue
		}
		text := l.environ[name]
		from := atVariable(name)
		gate := etcdconfig.GateOf(flag)
		o := cmp.Or(l.names[flag], l.names[strings.TrimPrefix(flag, "experimental-")])
		if gate != "" {
			o = l.names["feature-gates"]
		}
		switch {
		case o == nil || name != etcdVariable(flag) || !o.inEtcd() && flag != "proxy":
			l.config.warn("%s is not read, because etcd has no such option", name)
		case l.ignoredWithEtcdFile(o, from):
		case slices.ContainsFunc(line.assignments, func(a assignment) bool { return a.at == atFlag(flag) }):
			// etcd rejects this even if the variable is empty.
			l.errs = append(l.errs, from.newError("", "the variable conflicts with the flag --"+flag, "remove one of them"))
		case text == "":
		case gate != "":
			a := l.experimentalGate(from, flag, gate, text, true)
			l.assign(a.option, a.text, a.at, a.describe)
		default:
			l.assignFromVariable(o, name, text)
		}
	}
}

// addRemovedOptions makes the loader accept the options and values of etcd 3.5 and 3.6 that etcd 3.7
// has removed. They are not in the table, so the help and the reference do not list them.
func (l *loader) addRemovedOptions() {
	for _, name := range append(removedOptions(), "discovery") {
		l.names[name] = &option{name: name, value: text{new(string)}}
	}
	l.names["enable-v2"].value = boolean{new(bool)}
	for _, name := range []string{"proxy-failure-wait", "proxy-refresh-interval", "proxy-dial-timeout"} {
		l.names[name] = &option{name: name, value: milliseconds{l.names[name].value}}
	}
	l.names["v2-deprecation"] = &option{name: "v2-deprecation", value: deprecation35{l.names["v2-deprecation"].value}}
}

// removedOptions returns the removed options that can be ignored. They configure the v2 API, the v2
// proxy and v2 discovery.
func removedOptions() []string {
	return []string{"enable-v2", "experimental-enable-v2v3", "discovery-proxy", "proxy-read-timeout", "proxy-write-timeout"}
}

// checkRemovedOptions reports the removed options that are in use.
func (l *loader) checkRemovedOptions() {
	inUse := func(name string) bool {
		return l.config.Given(name) && !slices.Contains([]string{"", "false"}, l.names[name].value.text())
	}
	for _, name := range removedOptions() {
		if inUse(name) {
			l.config.warn("%s has no effect: kvd does not implement etcd's v2 API", l.places[name].Place)
		}
	}
	if inUse("discovery") {
		l.firstStartErrs = append(l.firstStartErrs, l.places["discovery"].newError("",
			"the etcd v2 discovery service is not supported, so a first start would bootstrap a separate cluster",
			"list the members in initial-cluster"))
	}
}

// milliseconds is a duration that may also be written as a number of milliseconds, as in etcd 3.5.
type milliseconds struct{ value }

func (m milliseconds) set(s string) error {
	if _, err := strconv.ParseUint(s, 10, 32); err == nil {
		s += "ms"
	}
	return m.value.set(s)
}

// deprecation35 is a value of v2-deprecation that also accepts the default of etcd 3.5.
type deprecation35 struct{ value }

func (d deprecation35) set(s string) error {
	if s == "not-yet" {
		return nil
	}
	return d.value.set(s)
}
