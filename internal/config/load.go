package config

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"kvd/internal/storage/datadir"
)

// Load returns these errors for --help and --version.
var (
	ErrHelp    = errors.New("help requested")
	ErrVersion = errors.New("version requested")
)

// Load merges the defaults, the files, the environment and the command line, in order of increasing
// precedence, and validates the result. args excludes the program name, environ has the format of
// os.Environ, and readFile is os.ReadFile or a test double. The error is an Errors, ErrHelp or
// ErrVersion.
func Load(args, environ []string, readFile func(string) ([]byte, error)) (*Config, error) {
	return load(args, environ, readFile, defaultHost, false)
}

// load does the work of Load and LoadForTools.
func load(
	args, environ []string, readFile func(string) ([]byte, error), host func() (string, error), forTool bool,
) (*Config, error) {
	l := newLoader(environ)
	l.forTool = forTool
	line := l.parseArgs(args)
	if line.help {
		return nil, ErrHelp
	}
	l.readFile(readFile, line)
	return l.finish(line, host)
}

// finish applies the KVD_ variables and the command line, derives the remaining values and
// validates the result.
func (l *loader) finish(line commandLine, host func() (string, error)) (*Config, error) {
	l.readEnvironment()
	for _, a := range line.assignments {
		if !l.ignoredWithEtcdFile(a.option, a.at) {
			l.assign(a.option, a.text, a.at, a.describe)
		}
	}
	if l.config.legacy.version && len(l.errs) == 0 {
		return nil, ErrVersion
	}
	l.config.Auth.MissingPassword = l.missingPassword()
	l.checkPaths()
	l.derive(host)
	l.checkRemovedOptions()
	l.checkFirstStart()
	l.checkReplacedEtcd()
	if !l.unreadable { // otherwise the rules would check values that the file overrides
		l.checkRules()
		l.checkIgnoredCertAuth(line)
	}
	if len(l.errs) > 0 {
		slices.SortStableFunc(l.errs, compareErrors)
		return nil, l.errs
	}
	l.config.warnAboutOddValues()
	return l.config, nil
}

// compareErrors sorts errors in files first, by file and line number.
func compareErrors(a, b Error) int {
	switch {
	case a.File != "" && b.File != "":
		return cmp.Or(cmp.Compare(a.File, b.File), a.Line-b.Line)
	case a.File != "":
		return -1
	case b.File != "":
		return 1
	}
	return 0
}

// loader builds a Config and collects errors.
type loader struct {
	config         *Config
	table          []*option
	names          map[string]*option
	known          []string // all names, for suggestions
	environ        map[string]string
	previewed      []string            // drop-in files that count as existing; see Preview
	places         map[string]location // where each option was set
	bad            map[string]bool     // options whose value is unknown because of an error
	unreadable     bool                // the file could not be read or parsed
	forTool        bool                // loading for a tool, without the service's systemd environment
	asEtcd         bool                // the binary was invoked as etcd; see LoadAsEtcd
	etcdFile       bool                // the file is in etcd's format
	firstStartErrs Errors              // errors in etcd's settings that apply only to a first start
	errs           Errors
}

func newLoader(environ []string) *loader {
	c := &Config{origins: map[string]Origin{}, given: map[string]bool{}}
	l := &loader{
		config: c, table: table(c),
		names: map[string]*option{}, environ: map[string]string{},
		places: map[string]location{}, bad: map[string]bool{},
	}
	for _, o := range l.table {
		l.names[o.name] = o
		l.known = append(l.known, o.name)
		if o.defaultText == "" { // keep the zero value; not every type can parse ""
			continue
		}
		if err := o.value.set(o.defaultText); err != nil {
			panic(fmt.Sprintf("config: default of %s: %v", o.name, err))
		}
	}
	l.setEnvironment(environ)
	return l
}

func (l *loader) getenv(name string) string { return l.environ[name] }

// assign sets an option from a source. A value from a different layer replaces the current one,
// even for feature-gates, which accumulates within a layer. Under etcd's rules, feature-gates also
// accumulates across layers, because each experimental option that became a gate is a separate
// setting.
func (l *loader) assign(o *option, text string, from location, describe func(error) string) {
	if accumulated, ok := o.value.(gates); ok && !l.asEtcd && l.places[o.name].Layer != from.Layer {
		accumulated.reset()
	}
	l.places[o.name] = from
	l.config.origins[o.name] = from.Origin
	l.config.given[o.name] = true
	err := o.checkCurlyQuotes(text)
	if err == nil {
		err = o.value.set(text)
	}
	hint := quotingHint(o.value, text)
	if err != nil {
		l.bad[o.name] = true
		l.errs = append(l.errs, from.newError(o.name, describe(err), cmp.Or(hint, o.syntaxHint(err))))
		return
	}
	if hint != "" && !o.is(secret) {
		l.config.warn("%s: %s: %s", from.Place, o.name, hint)
	}
	delete(l.bad, o.name) // a valid value overrides an earlier invalid one
}

// syntaxHint describes the accepted syntax if err is a generic parse error.
func (o *option) syntaxHint(err error) string {
	if errors.Is(err, errParse) {
		return "want " + o.want()
	}
	return ""
}

// readFile reads the specified configuration file, or DefaultFile if none is specified and it
// exists.
func (l *loader) readFile(read func(string) ([]byte, error), line commandLine) {
	from := atFlag("config-file")
	name, named := line.last("config-file")
	if name == "" {
		from = atVariable(l.names["config-file"].variable())
		name = l.getenv("KVD_CONFIG_FILE")
		named = name != ""
	}
	if name == "" {
		if l.asEtcd {
			return
		}
		name, named = DefaultFile, false
	}
	data, err := read(name)
	if errors.Is(err, fs.ErrNotExist) && !named {
		dangling := datadir.CheckLinks(name)
		// Drop-in files without their configuration file are only a part of the configuration.
		if dangling == nil && !hasDropIns(name) {
			return
		}
		err = cmp.Or(dangling, err)
	}
	if err != nil {
		if !named {
			from = atFile(name, position{})
		}
		l.rejectFile(from.newError("config-file", fmt.Sprintf("cannot read %s: %v", name, err), quotingHint(text{}, name)))
		return
	}
	l.parseFiles(read, name, data)
}

// ReadFile is os.ReadFile or a test double.
type ReadFile = func(name string) ([]byte, error)
