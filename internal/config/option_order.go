package config

import "slices"

// essentialOptions returns the options that most operators need, in the order in which they need them.
func essentialOptions() []string {
	return []string{
		"name", "data-dir",
		"listen-client-urls", "advertise-client-urls", "listen-peer-urls", "initial-advertise-peer-urls",
		"initial-cluster", "initial-cluster-state", "initial-cluster-token",
		"cert-file", "key-file", "trusted-ca-file", "client-cert-auth",
		"peer-cert-file", "peer-key-file", "peer-trusted-ca-file", "peer-client-cert-auth",
		"auto-compaction-retention", "quota-backend-bytes", "backup", "backup-key-file",
		"listen-metrics-urls", "log-level", "heartbeat-interval", "election-timeout",
	}
}

// rareOptions returns the options that rarely have to be set.
func rareOptions() []string {
	return []string{
		"flush-interval", "backend-batch-interval", "auto-defrag-interval", "compact-hash-check-time", "downgrade-check-time",
		"raft-read-timeout", "raft-write-timeout", "initial-election-tick-advance", "backend-bbolt-freelist-type",
		"discovery-dial-timeout", "discovery-request-timeout", "discovery-keepalive-time", "discovery-keepalive-timeout",
		"proxy-refresh-interval", "proxy-failure-wait", "proxy-dial-timeout",
		"max-snapshots", "backend-batch-limit", "v2-deprecation", "logger",
		"proxy-leasing-prefix", "proxy-leasing-ttl",
	}
}

// chapters groups the options for the reference page, the sample file and the man page: first the
// essential options, then the others by section, and last the rarely needed ones.
func chapters() []section {
	c := new(Config)
	named := func(title string, names []string) section {
		s := section{title: title}
		for _, name := range names {
			s.options = append(s.options, c.option(name))
		}
		return s
	}
	all := []section{named("Essential", essentialOptions())}
	apart := slices.Concat(essentialOptions(), rareOptions())
	for _, s := range sections(c) {
		s.options = slices.DeleteFunc(s.options, func(o *option) bool { return slices.Contains(apart, o.name) })
		all = append(all, s)
	}
	return append(all, named("Rarely needed", rareOptions()))
}
