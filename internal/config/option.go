package config

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

// section is a group of options under one heading.
type section struct {
	title   string
	options []*option
}

// sections returns every option in documentation order. The options store their values in c.
func sections(c *Config) []section {
	return []section{
		{"Member", memberOptions(c)},
		{"Clustering", slices.Concat(clusterOptions(c), discoveryOptions(c))},
		{"Proxy", proxyOptions(c)},
		{"Security", slices.Concat(clientSecurity(c), peerSecurity(c), commonSecurity(c))},
		{"Auth", authOptions(c)},
		{"Profiling and Monitoring", monitoringOptions(c)},
		{"Logging", logOptions(c)},
		{"Distributed tracing", tracingOptions(c)},
		{"Features", featureOptions(c)},
		{"Self-healing", healingOptions(c)},
		{"kvd extensions", extensionOptions(c)},
		{"Unsafe", unsafeOptions(c)},
	}
}

// optionFlag is a set of option attributes.
type optionFlag uint

const (
	kvdOnly     optionFlag = 1 << iota // etcd does not have it
	reloadable                         // SIGHUP applies a new value
	secret                             // the value is redacted in output
	path                               // a file; "credential:NAME" is resolved
	notInFile                          // cannot be set in the file
	clusterWide                        // should be the same on all members, and is inherited; see ClusterWide
	inherited                          // a joining host copies it, although members may differ; see Shared
)

// option describes one configuration option.
type option struct {
	name        string
	value       value  // points into a Config
	defaultText string // the default, in command-line syntax
	accepts     string // describes valid values; if empty, value.want does
	help        string
	flags       optionFlag
}

func (o *option) is(t optionFlag) bool { return o.flags&t != 0 }

func (o *option) isBoolean() bool {
	_, is := o.value.(boolean)
	return is
}

// variable returns the name of the option's environment variable.
func (o *option) variable() string { return variablePrefix + variableSuffix(o.name) }

const variablePrefix = "KVD_"

func variableSuffix(name string) string {
	return strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

// want describes the values that the option accepts.
func (o *option) want() string { return cmp.Or(o.accepts, o.value.want()) }

// table returns the options of all sections.
func table(c *Config) (all []*option) {
	for _, s := range sections(c) {
		all = append(all, s.options...)
	}
	return all
}

// optionNamed returns the named option of an empty Config, or nil if there is no such option.
func optionNamed(name string) *option { return new(Config).option(name) }

// option returns the named option, bound to c, or nil if there is no such option.
func (c *Config) option(name string) *option {
	for _, o := range table(c) {
		if o.name == name {
			return o
		}
	}
	return nil
}

// legacyFlags returns the obsolete flags that etcd silently accepts as booleans.
func legacyFlags() []string {
	return []string{
		"cluster-active-size", "cluster-remove-delay", "cluster-sync-interval", "config", "force",
		"max-result-buffer", "max-retry-attempts", "peer-heartbeat-interval", "peer-election-timeout",
		"retry-interval", "snapshot", "v", "vv", "test.coverprofile", "test.outputdir",
	}
}

// legacy holds the values of options that have no field elsewhere in Config.
type legacy struct {
	v2Deprecation string
	configFile    string
	version       bool
	batchInterval time.Duration // becomes Store.FlushInterval
}
