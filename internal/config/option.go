package config

import (
	"slices"
	"strings"
	"time"
)

// section groups options where people read them.
type section string

const (
	sectionMember     section = "Member"
	sectionCluster    section = "Clustering"
	sectionProxy      section = "Proxy"
	sectionSecurity   section = "Security"
	sectionAuth       section = "Auth"
	sectionMonitoring section = "Profiling and Monitoring"
	sectionLog        section = "Logging"
	sectionTracing    section = "Distributed tracing"
	sectionFeatures   section = "Features"
	sectionOwn        section = "kvd's own"
	sectionUnsafe     section = "Unsafe"
)

// sections returns the order in which they are shown.
func sections() []section {
	return []section{
		sectionMember, sectionCluster, sectionProxy, sectionSecurity, sectionAuth, sectionMonitoring,
		sectionLog, sectionTracing, sectionFeatures, sectionOwn, sectionUnsafe,
	}
}

// optionFlag is something special about an option.
type optionFlag uint

const (
	kvdOnly    optionFlag = 1 << iota // kvd's, not etcd's
	reloadable                        // SIGHUP takes a new value over
	secret                            // not to be shown
	path                              // a file; "credential:NAME" is resolved
	notInFile                         // not to be set in the file
)

// option is one row of the table.
type option struct {
	name        string
	section     section
	defaultText string // the default, as written on a command line
	values      string // what may be written, for people; "" where the kind says it
	help        string
	flags       optionFlag
	bind        func(*Config) value // its place in a Config
}

func (o *option) is(t optionFlag) bool { return o.flags&t != 0 }

func (o *option) isBoolean() bool {
	_, is := o.bind(new(Config)).(boolean)
	return is
}

// variable returns the name of the option in the environment.
func (o *option) variable() string { return variablePrefix + variableSuffix(o.name) }

const variablePrefix = "KVD_"

func variableSuffix(name string) string {
	return strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

// want says what may be written for the option.
func (o *option) want() string {
	if o.values != "" {
		return o.values
	}
	return o.bind(new(Config)).want()
}

// table returns every option, in the order in which people read them.
func table() []*option {
	return slices.Concat(
		memberOptions(), clusterOptions(), discoveryOptions(), proxyOptions(), clientSecurity(), peerSecurity(), commonSecurity(),
		serviceOptions(), observeOptions(), featureOptions(), ownOptions(), unsafeOptions(),
	)
}

// inSections returns the table by section, as the help shows it.
func inSections() []*option {
	all, order := table(), sections()
	slices.SortStableFunc(all, func(a, b *option) int { return slices.Index(order, a.section) - slices.Index(order, b.section) })
	return all
}

// optionNamed returns an option of the table; nil: there is none.
func optionNamed(name string) *option {
	for _, o := range table() {
		if o.name == name {
			return o
		}
	}
	return nil
}

// legacyFlags returns flags of old that etcd accepts without a word, as booleans.
func legacyFlags() []string {
	return []string{
		"cluster-active-size", "cluster-remove-delay", "cluster-sync-interval", "config", "force",
		"max-result-buffer", "max-retry-attempts", "peer-heartbeat-interval", "peer-election-timeout",
		"retry-interval", "snapshot", "v", "vv", "test.coverprofile", "test.outputdir",
	}
}

// legacy takes the values of options that have no place of their own.
type legacy struct {
	v2Deprecation string
	configFile    string
	version       bool
	batchInterval time.Duration // becomes Store.FlushInterval
}
