package config

// proxyOptions returns the proxy options. They use the names from etcd 3.4.
func proxyOptions(c *Config) []*option {
	return []*option{
		{
			name: "proxy", value: choice{&c.Proxy.Mode, []string{"off", "on", "readonly"}, ""}, defaultText: "off",
			accepts: "off, on or readonly", flags: kvdOnly,
			help: "Runs kvd as a proxy instead of a member, if the data directory is empty. " +
				"In readonly mode, the proxy rejects writes.",
		},
		{
			name: "proxy-endpoints", value: set{&c.Proxy.Endpoints}, flags: kvdOnly,
			help: "Client URLs to which the proxy forwards requests. If not set, the proxy obtains them from the " +
				"members listed in initial-cluster or in DNS.",
		},
		{
			name: "proxy-refresh-interval", value: duration{&c.Proxy.Refresh}, defaultText: "30s", flags: kvdOnly,
			help: "Interval at which the proxy refreshes its list of members.",
		},
		{
			name: "proxy-failure-wait", value: duration{&c.Proxy.FailureWait}, defaultText: "5s", flags: kvdOnly,
			help: "Time for which the proxy avoids an endpoint after a failure.",
		},
		{
			name: "proxy-dial-timeout", value: duration{&c.Proxy.DialTimeout}, defaultText: "1s", flags: kvdOnly,
			help: "Time that the proxy's own requests, such as health checks, wait for a connection to an endpoint. " +
				"A client's request waits until its deadline.",
		},
		{
			name: "proxy-share-certificate-user", value: boolean{&c.Proxy.ShareUser}, defaultText: "false", flags: kvdOnly,
			help: "Allows the proxy to connect to members with a certificate that has a common name. " +
				"Every client that can reach the proxy then has the permissions of the user with that name.",
		},
		{
			name: "proxy-namespace", value: text{&c.Proxy.Namespace}, flags: kvdOnly,
			help: "Prefix that the proxy adds to every key before it forwards a request. Clients do not see the prefix.",
		},
		{
			name: "proxy-leasing-prefix", value: text{&c.Proxy.LeasingPrefix}, flags: kvdOnly,
			help: "Enables leasing, in which a proxy takes ownership of keys and serves reads of them without " +
				"contacting a member. Proxies record their ownership under this prefix. " +
				"All writes to owned keys must go through a proxy or etcd leasing client that uses the same prefix.",
		},
		{
			name: "proxy-leasing-ttl", value: duration{&c.Proxy.LeasingTTL}, defaultText: "20s", flags: kvdOnly,
			help: "Time for which a failed proxy retains ownership of its keys. " +
				"A proxy that loses contact with the members continues to serve those keys for a third of this time.",
		},
		{
			name: "proxy-serializable-ordering", value: boolean{&c.Proxy.Ordering}, defaultText: "false", flags: kvdOnly,
			help: "Ensures that the proxy never serves a read from an older revision than it has already served.",
		},
		{
			name: "proxy-cache-bytes", value: size{to: &c.Proxy.CacheBytes}, defaultText: "0", flags: kvdOnly,
			help: "Size of the proxy's cache for serializable range responses. A response is cached for at most two seconds, " +
				"and is dropped earlier if a key in its range changes. Only requests that have no authentication token " +
				"and do not require a leader use the cache. 0 disables the cache.",
		},
		{
			name: "proxy-resolver-prefix", value: text{&c.Proxy.ResolverPrefix}, flags: kvdOnly,
			help: "Key prefix under which proxies register their advertise-client-urls. " +
				"When a client requests the member list, the proxy returns the registered proxies.",
		},
		{
			name: "proxy-resolver-ttl", value: duration{&c.Proxy.ResolverTTL}, defaultText: "60s", flags: kvdOnly,
			help: "Time for which a failed proxy stays registered under proxy-resolver-prefix.",
		},
	}
}
