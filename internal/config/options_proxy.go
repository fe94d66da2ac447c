package config

// The options of a proxy have the names that etcd 3.4 gave them.
func proxyOptions(c *Config) []*option {
	return []*option{
		{
			name: "proxy", value: choice{&c.Proxy.Mode, []string{"off", "on", "readonly"}, ""}, defaultText: "off", flags: kvdOnly,
			help: "Whether an empty data directory becomes a proxy's: off, on, or readonly, which refuses what writes.",
		},
		{
			name: "proxy-endpoints", value: set{&c.Proxy.Endpoints}, flags: kvdOnly,
			help: "Client URLs that a proxy passes calls to. Not set: those that the members in initial-cluster or DNS tell.",
		},
		{
			name: "proxy-refresh-interval", value: duration{&c.Proxy.Refresh}, defaultText: "30s", flags: kvdOnly,
			help: "How often a proxy looks who the members are.",
		},
		{
			name: "proxy-failure-wait", value: duration{&c.Proxy.FailureWait}, defaultText: "5s", flags: kvdOnly,
			help: "How long a proxy sets an endpoint aside that has failed.",
		},
		{
			name: "proxy-dial-timeout", value: duration{&c.Proxy.DialTimeout}, defaultText: "1s", flags: kvdOnly,
			help: "How long a call waits for an endpoint to be reached.",
		},
		{
			name: "proxy-share-certificate-user", value: boolean{&c.Proxy.ShareUser}, defaultText: "false", flags: kvdOnly,
			help: "Whether the certificate that a proxy shows to members may have a common name. Everybody who reaches the proxy then has the rights of the user of that name.",
		},
		{
			name: "proxy-namespace", value: text{&c.Proxy.Namespace}, flags: kvdOnly,
			help: "Prefix that a proxy puts before all keys at the members, and that its clients do not see.",
		},
		{
			name: "proxy-leasing-prefix", value: text{&c.Proxy.LeasingPrefix}, flags: kvdOnly,
			help: "Prefix of the keys by which proxies own others, so that the owner answers reads of them without asking a member. All who write such keys must do so through proxies, or clients of etcd's leasing, with the same prefix.",
		},
		{
			name: "proxy-leasing-ttl", value: duration{&c.Proxy.LeasingTTL}, defaultText: "20s", flags: kvdOnly,
			help: "How long a proxy that is gone owns its keys. For a third of it a proxy answers from them that hears nothing of the members.",
		},
		{
			name: "proxy-serializable-ordering", value: boolean{&c.Proxy.Ordering}, defaultText: "false", flags: kvdOnly,
			help: "Whether a proxy answers no read from an older revision than one that it has answered from before.",
		},
		{
			name: "proxy-cache-bytes", value: size{to: &c.Proxy.CacheBytes}, defaultText: "0", flags: kvdOnly,
			help: "How many bytes of answers to serializable ranges a proxy keeps, each as long as a watch tells of no change; 0 keeps none. Only callers without a token are answered so.",
		},
		{
			name: "proxy-resolver-prefix", value: text{&c.Proxy.ResolverPrefix}, flags: kvdOnly,
			help: "Prefix of the keys at which proxies are registered with their advertise-client-urls. Clients are told these proxies as members.",
		},
		{
			name: "proxy-resolver-ttl", value: duration{&c.Proxy.ResolverTTL}, defaultText: "60s", flags: kvdOnly,
			help: "How long a proxy that is gone stays registered.",
		},
	}
}
