package config

import (
	"slices"
	"strconv"
)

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
