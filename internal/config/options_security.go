package config

func clientSecurity(c *Config) []*option {
	return []*option{
		{
			name: "cert-file", value: text{&c.ClientTLS.CertFile}, accepts: "path", flags: path | reloadable,
			help: "Certificate shown to clients.",
		},
		{
			name: "key-file", value: text{&c.ClientTLS.KeyFile}, accepts: "path", flags: path | reloadable,
			help: "Key of that certificate.",
		},
		{
			name: "client-cert-auth", value: boolean{&c.ClientTLS.ClientCertAuth}, defaultText: "false",
			help: "Require a certificate of clients.",
		},
		{
			name: "client-cert-file", value: text{&c.ClientTLS.ClientCertFile}, accepts: "path", flags: path | reloadable,
			help: "Certificate shown where this member is itself a client. Not set: cert-file.",
		},
		{
			name: "client-key-file", value: text{&c.ClientTLS.ClientKeyFile}, accepts: "path", flags: path | reloadable,
			help: "Key of that certificate.",
		},
		{
			name: "client-crl-file", value: text{&c.ClientTLS.CRLFile}, accepts: "path", flags: path | reloadable,
			help: "List of revoked client certificates.",
		},
		{
			name: "client-cert-allowed-hostname", value: list{&c.ClientTLS.AllowedHostnames},
			help: "Host names of which a client certificate must carry one.",
		},
		{
			name: "trusted-ca-file", value: text{&c.ClientTLS.TrustedCAFile}, accepts: "path", flags: path | reloadable,
			help: "Certificates of the authorities that clients are verified by. Setting it requires a certificate of clients.",
		},
		{
			name: "auto-tls", value: boolean{&c.ClientTLS.Auto}, defaultText: "false",
			help: "Serve clients with a certificate made by this member.",
		},
	}
}

func peerSecurity(c *Config) []*option {
	return []*option{
		{
			name: "peer-cert-file", value: text{&c.PeerTLS.CertFile}, accepts: "path", flags: path | reloadable,
			help: "Certificate shown to other members.",
		},
		{
			name: "peer-key-file", value: text{&c.PeerTLS.KeyFile}, accepts: "path", flags: path | reloadable,
			help: "Key of that certificate.",
		},
		{
			name: "peer-client-cert-auth", value: boolean{&c.PeerTLS.ClientCertAuth}, defaultText: "false",
			help: "Require a certificate of other members.",
		},
		{
			name: "peer-client-cert-file", value: text{&c.PeerTLS.ClientCertFile}, accepts: "path", flags: path | reloadable,
			help: "Certificate shown when calling other members. Not set: peer-cert-file.",
		},
		{
			name: "peer-client-key-file", value: text{&c.PeerTLS.ClientKeyFile}, accepts: "path", flags: path | reloadable,
			help: "Key of that certificate.",
		},
		{
			name: "peer-trusted-ca-file", value: text{&c.PeerTLS.TrustedCAFile}, accepts: "path", flags: path | reloadable,
			help: "Certificates of the authorities that other members are verified by.",
		},
		{
			name: "peer-cert-allowed-cn", value: list{&c.PeerTLS.AllowedCNs},
			help: "Common names of which a peer certificate must carry one.",
		},
		{
			name: "peer-cert-allowed-hostname", value: list{&c.PeerTLS.AllowedHostnames},
			help: "Host names of which a peer certificate must carry one.",
		},
		{
			name: "peer-skip-client-san-verification", value: boolean{&c.PeerTLS.SkipSANCheck}, defaultText: "false",
			help: "Do not check that a peer certificate names the address it comes from.",
		},
		{
			name: "peer-auto-tls", value: boolean{&c.PeerTLS.Auto}, defaultText: "false",
			help: "Serve other members with a certificate made by this member.",
		},
		{
			name: "peer-crl-file", value: text{&c.PeerTLS.CRLFile}, accepts: "path", flags: path | reloadable,
			help: "List of revoked peer certificates.",
		},
	}
}

func commonSecurity(c *Config) []*option {
	return []*option{
		{
			name: "self-signed-cert-validity", value: number[uint]{&c.TLS.SelfSignedValidity}, defaultText: "1", accepts: "number of years",
			help: "How long certificates made by this member are valid.",
		},
		{
			name: "cipher-suites", value: ciphers{&c.TLS.CipherSuites}, accepts: "list of Go's names of cipher suites",
			help: "Cipher suites of TLS 1.2. Not set: Go's choice.",
		},
		{
			name: "tls-min-version", value: tlsVersion{&c.TLS.MinVersion}, defaultText: "TLS1.2",
			help: "Oldest version of TLS that is spoken.",
		},
		{
			name: "tls-max-version", value: tlsVersion{&c.TLS.MaxVersion},
			help: "Newest version of TLS that is spoken. Not set: Go's choice.",
		},
		{
			name: "cors", value: origins{&c.HTTP.CORS}, defaultText: "*", accepts: "* or list of URLs",
			help: "Origins from which browsers may ask.",
		},
		{
			name: "host-whitelist", value: set{&c.HTTP.HostWhitelist}, defaultText: "*",
			help: "Host names that requests over plain HTTP may name (empty or * means all).",
		},
	}
}
