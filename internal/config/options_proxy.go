package config

// The options of a proxy have the names that etcd 3.4 gave them.
func proxyOptions() []*option {
	return []*option{
		{
			name: "proxy", section: sectionProxy, defaultText: "off", flags: kvdOnly,
			help: "Whether an empty data directory becomes a proxy's: off, on, or readonly, which refuses what writes.",
			bind: func(c *Config) value { return choice{&c.Proxy.Mode, []string{"off", "on", "readonly"}, ""} },
		},
		{
			name: "proxy-endpoints", section: sectionProxy, flags: kvdOnly,
			help: "Client URLs that a proxy passes calls to. Not set: those that the members in initial-cluster or DNS tell.",
			bind: func(c *Config) value { return set{&c.Proxy.Endpoints} },
		},
		{
			name: "proxy-refresh-interval", section: sectionProxy, defaultText: "30s", flags: kvdOnly,
			help: "How often a proxy looks who the members are.",
			bind: func(c *Config) value { return duration{&c.Proxy.Refresh} },
		},
		{
			name: "proxy-failure-wait", section: sectionProxy, defaultText: "5s", flags: kvdOnly,
			help: "How long a proxy sets an endpoint aside that has failed.",
			bind: func(c *Config) value { return duration{&c.Proxy.FailureWait} },
		},
		{
			name: "proxy-dial-timeout", section: sectionProxy, defaultText: "1s", flags: kvdOnly,
			help: "How long a call waits for an endpoint to be reached.",
			bind: func(c *Config) value { return duration{&c.Proxy.DialTimeout} },
		},
		{
			name: "proxy-share-certificate-user", section: sectionProxy, defaultText: "false", flags: kvdOnly,
			help: "Whether the certificate that a proxy shows to members may have a common name. Everybody who reaches the proxy then has the rights of the user of that name.",
			bind: func(c *Config) value { return boolean{&c.Proxy.ShareUser} },
		},
		{
			name: "proxy-namespace", section: sectionProxy, flags: kvdOnly,
			help: "Prefix that a proxy puts before all keys at the members, and that its clients do not see.",
			bind: func(c *Config) value { return text{&c.Proxy.Namespace} },
		},
		{
			name: "proxy-leasing-prefix", section: sectionProxy, flags: kvdOnly,
			help: "Prefix of the keys by which proxies own others, so that the owner answers reads of them without asking a member. All who write such keys must do so through proxies, or clients of etcd's leasing, with the same prefix.",
			bind: func(c *Config) value { return text{&c.Proxy.LeasingPrefix} },
		},
		{
			name: "proxy-leasing-ttl", section: sectionProxy, defaultText: "20s", flags: kvdOnly,
			help: "How long a proxy that is gone owns its keys. For a third of it a proxy answers from them that hears nothing of the members.",
			bind: func(c *Config) value { return duration{&c.Proxy.LeasingTTL} },
		},
		{
			name: "proxy-serializable-ordering", section: sectionProxy, defaultText: "false", flags: kvdOnly,
			help: "Whether a proxy answers no read from an older revision than one that it has answered from before.",
			bind: func(c *Config) value { return boolean{&c.Proxy.Ordering} },
		},
		{
			name: "proxy-cache-bytes", section: sectionProxy, defaultText: "0", flags: kvdOnly,
			help: "How many bytes of answers to serializable ranges a proxy keeps, each as long as a watch tells of no change; 0 keeps none. Only callers without a token are answered so.",
			bind: func(c *Config) value { return size{to: &c.Proxy.CacheBytes} },
		},
		{
			name: "proxy-resolver-prefix", section: sectionProxy, flags: kvdOnly,
			help: "Prefix of the keys at which proxies are registered with their advertise-client-urls. Clients are told these proxies as members.",
			bind: func(c *Config) value { return text{&c.Proxy.ResolverPrefix} },
		},
		{
			name: "proxy-resolver-ttl", section: sectionProxy, defaultText: "60s", flags: kvdOnly,
			help: "How long a proxy that is gone stays registered.",
			bind: func(c *Config) value { return duration{&c.Proxy.ResolverTTL} },
		},
	}
}
