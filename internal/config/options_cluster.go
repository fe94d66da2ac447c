package config

func clusterOptions(c *Config) []*option {
	return []*option{
		{
			name: "initial-advertise-peer-urls", value: urls{&c.Advertise.Peer, "http://localhost:2380"},
			defaultText: "http://localhost:2380",
			help:        "Peer URLs that this member advertises to the other members.",
		},
		{
			name: "initial-cluster", value: members{&c.Cluster.Initial}, defaultText: "default=http://localhost:2380",
			accepts: "list of NAME=URL",
			help: "Names and peer URLs of the members at first start. If this option is not set, " +
				"kvd bootstraps a single-member cluster. In that case, if --name is set, the member's peer URLs are " +
				"taken from --initial-advertise-peer-urls.",
		},
		{
			name:  "initial-cluster-state",
			value: choice{&c.Cluster.State, []string{"new", "existing"}, "unexpected clusterState %q"}, defaultText: "new",
			help: "Specifies whether this member bootstraps a new cluster or joins an existing one. " +
				"Ignored once the member has data.",
		},
		{
			name: "initial-cluster-token", value: text{&c.Cluster.Token}, defaultText: "etcd-cluster",
			help: "Token that distinguishes new clusters that have the same members. Use a unique token for each cluster.",
		},
		{
			name: "advertise-client-urls", value: urls{&c.Advertise.Client, "http://localhost:2379"},
			defaultText: "http://localhost:2379",
			help:        "Client URLs that this member advertises to clients. Required when listen-client-urls is set.",
		},
		{
			name: "strict-reconfig-check", value: boolean{&c.Cluster.StrictReconfig}, defaultText: "true",
			flags: inherited,
			help:  "Rejects membership changes that would cause a loss of quorum.",
		},
		{
			name: "pre-vote", value: boolean{&c.Raft.PreVote}, defaultText: "true", flags: inherited,
			help: "Enables the Raft pre-vote phase, which prevents a member from disrupting the cluster when it " +
				"returns from a network partition.",
		},
		{
			name: "max-learners", value: number[int]{&c.Cluster.MaxLearners}, defaultText: "1",
			accepts: "number of members", flags: clusterWide,
			help: "Maximum number of learners in the cluster. The lowest value among the voters applies. " +
				"kvd assumes a value of 1 for a voter that is down or runs etcd. " +
				"Use the same value on all members.",
		},
		{
			name: "auto-compaction-mode", value: text{&c.Compaction.Mode}, defaultText: "periodic",
			accepts: "periodic or revision", flags: clusterWide,
			help: "Specifies whether auto-compaction-retention is a period of time or a number of revisions. " +
				"Use the same value on all members.",
		},
		{
			name: "auto-compaction-retention", value: text{&c.Compaction.Retention}, defaultText: "0", flags: clusterWide,
			accepts: "duration, number of hours, or number of revisions",
			help: "Amount of history that automatic compaction retains. 0 disables automatic compaction. " +
				"Use the same value on all members.",
		},
		{
			name: "v2-deprecation", value: deprecation{&c.legacy.v2Deprecation}, defaultText: "write-only",
			accepts: "write-only, write-only-skip-check, write-only-drop-data or gone",
			help:    "Accepted for compatibility. It has no effect, as in etcd.",
		},
	}
}

func discoveryOptions(c *Config) []*option {
	return []*option{
		{
			name: "discovery-token", value: text{&c.Discovery.Token},
			help: "Token that identifies the cluster in the discovery service.",
		},
		{
			name: "discovery-endpoints", value: set{&c.Discovery.Endpoints},
			help: "gRPC endpoints of the discovery service.",
		},
		{
			name: "discovery-dial-timeout", value: duration{&c.Discovery.DialTimeout}, defaultText: "2s",
			help: "Timeout for connecting to the discovery service.",
		},
		{
			name: "discovery-request-timeout", value: duration{&c.Discovery.RequestTimeout}, defaultText: "5s",
			help: "Timeout for each request to the discovery service.",
		},
		{
			name: "discovery-keepalive-time", value: duration{&c.Discovery.KeepAliveTime}, defaultText: "2s",
			help: "Idle time after which kvd sends a keepalive ping to the discovery service.",
		},
		{
			name: "discovery-keepalive-timeout", value: duration{&c.Discovery.KeepAliveTimeout}, defaultText: "6s",
			help: "Time to wait for the discovery service to respond to a keepalive ping.",
		},
		{
			name: "discovery-insecure-transport", value: boolean{&c.Discovery.InsecureTransport}, defaultText: "true",
			help: "Connects to the discovery service without TLS.",
		},
		{
			name: "discovery-insecure-skip-tls-verify", value: boolean{&c.Discovery.InsecureSkipVerify}, defaultText: "false",
			help: "Skips verification of the discovery service's certificate. Use this only for testing.",
		},
		{
			name: "discovery-cert", value: text{&c.Discovery.CertFile}, flags: path,
			help: "TLS client certificate that kvd presents to the discovery service.",
		},
		{
			name: "discovery-key", value: text{&c.Discovery.KeyFile}, flags: path,
			help: "Private key for discovery-cert.",
		},
		{
			name: "discovery-cacert", value: text{&c.Discovery.CAFile}, flags: path,
			help: "CA certificates used to verify the discovery service.",
		},
		{
			name: "discovery-user", value: text{&c.Discovery.User}, accepts: "NAME or NAME:PASSWORD", flags: secret,
			help: "User name for authenticating to the discovery service.",
		},
		{
			name: "discovery-password", value: text{&c.Discovery.Password}, flags: secret,
			help: "Password for discovery-user, if that option does not include one.",
		},
		{
			name: "discovery-fallback", value: choice{&c.Proxy.Fallback, []string{"exit", "proxy"}, ""}, defaultText: "proxy",
			help: "Action to take if the discovered cluster is already full: run as a proxy for it, or exit.",
		},
		{
			name: "discovery-srv", value: text{&c.SRV.Domain}, accepts: "DNS domain",
			help: "DNS domain whose SRV records list the members of a new cluster.",
		},
		{
			name: "discovery-srv-name", value: text{&c.SRV.Suffix},
			help: "Suffix appended to the service name in SRV queries. Use it to distinguish several clusters in one domain.",
		},
	}
}

func healingOptions(c *Config) []*option {
	return []*option{
		{
			name: "auto-rejoin", value: boolean{&c.Healing.AutoRejoin}, defaultText: "false", flags: kvdOnly | inherited,
			help: "Makes a member whose data is missing or damaged replace itself under a new member ID, " +
				"while the other members have quorum. A new cluster then starts only when all its initial members are " +
				"running. Enable it on all members.",
		},
		{
			name: "auto-rejoin-dir", value: text{&c.Healing.RejoinDir}, accepts: "path", flags: kvdOnly,
			help: "Directory in which auto-rejoin keeps what must survive the loss of data-dir: " +
				"the other members' addresses and, with the built-in CA, a credential. The default is " +
				"/var/lib/kvd-rejoin in the packaged service, and otherwise data-dir with the suffix -rejoin.",
		},
		{
			name: "auto-rejoin-interval", value: duration{&c.Healing.RejoinInterval}, defaultText: "1h", flags: kvdOnly | inherited,
			help: "Minimum time between two automatic replacements of one member, so that a failing disk does not " +
				"cause endless snapshots. The member that performs the replacement also applies its own setting.",
		},
		{
			name: "autopilot", value: boolean{&c.Healing.Autopilot}, defaultText: "false", flags: kvdOnly | clusterWide,
			help: "Makes the leader replace a voter that has been down for dead-after with a spare. " +
				"Use the same value on all members.",
		},
		{
			name: "dead-after", value: duration{&c.Healing.DeadAfter}, defaultText: "10m", flags: kvdOnly | clusterWide,
			help: "Time for which a voter must be down or rejoining before autopilot replaces it. " +
				"Choose a time much longer than a reboot or a transfer of the data. " +
				"A time below the default also shortens the other waits of " +
				"autopilot and leader-priority. Use the same value on all members.",
		},
		{
			name: "spare", value: boolean{&c.Healing.Spare}, defaultText: "false", flags: kvdOnly,
			help: "Keeps this member a learner until autopilot promotes it in place of a dead voter. " +
				"It has no effect on a voter.",
		},
		{
			name: "leader-priority", value: number[uint]{&c.Healing.LeaderPriority}, defaultText: "1", accepts: "number",
			flags: kvdOnly,
			help: "Preference for this member as the leader. A leader transfers leadership to a healthy voter with a " +
				"higher priority. A member with priority 0 is a tie-breaker: it can win an election, but then transfers " +
				"leadership as soon as such a voter is available.",
		},
	}
}
