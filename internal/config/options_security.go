package config

func clientSecurity(c *Config) []*option {
	return []*option{
		{
			name: "cert-file", value: text{&c.ClientTLS.CertFile}, accepts: "path", flags: path | reloadable,
			help: "TLS server certificate that this member presents to clients.",
		},
		{
			name: "key-file", value: text{&c.ClientTLS.KeyFile}, accepts: "path", flags: path | reloadable,
			help: "Private key for cert-file.",
		},
		{
			name: "client-cert-auth", value: boolean{&c.ClientTLS.ClientCertAuth}, defaultText: "false",
			help: "Requires clients to present a valid TLS certificate (mTLS).",
		},
		{
			name: "client-cert-file", value: text{&c.ClientTLS.ClientCertFile}, accepts: "path", flags: path | reloadable,
			help: "TLS certificate that this member presents when it acts as a client. Defaults to cert-file.",
		},
		{
			name: "client-key-file", value: text{&c.ClientTLS.ClientKeyFile}, accepts: "path", flags: path | reloadable,
			help: "Private key for client-cert-file.",
		},
		{
			name: "client-crl-file", value: text{&c.ClientTLS.CRLFile}, accepts: "path", flags: path | reloadable,
			help: "Certificate revocation list (CRL) for client certificates.",
		},
		{
			name: "client-cert-allowed-hostname", value: list{&c.ClientTLS.AllowedHostnames},
			help: "Allowed host names for client certificates. A certificate must contain at least one of them.",
		},
		{
			name: "trusted-ca-file", value: text{&c.ClientTLS.TrustedCAFile}, accepts: "path", flags: path | reloadable,
			help: "CA certificates used to verify clients. If set, clients must present a certificate.",
		},
		{
			name: "auto-tls", value: boolean{&c.ClientTLS.Auto}, defaultText: "false",
			help: "Generates a self-signed certificate for client connections.",
		},
	}
}

func peerSecurity(c *Config) []*option {
	return []*option{
		{
			name: "peer-cert-file", value: text{&c.PeerTLS.CertFile}, accepts: "path", flags: path | reloadable,
			help: "TLS certificate that this member presents to other members.",
		},
		{
			name: "peer-key-file", value: text{&c.PeerTLS.KeyFile}, accepts: "path", flags: path | reloadable,
			help: "Private key for peer-cert-file.",
		},
		{
			name: "peer-client-cert-auth", value: boolean{&c.PeerTLS.ClientCertAuth}, defaultText: "false",
			help: "Requires other members to present a valid TLS certificate (mTLS).",
		},
		{
			name: "peer-client-cert-file", value: text{&c.PeerTLS.ClientCertFile}, accepts: "path", flags: path | reloadable,
			help: "TLS certificate that this member presents when it connects to other members. Defaults to peer-cert-file.",
		},
		{
			name: "peer-client-key-file", value: text{&c.PeerTLS.ClientKeyFile}, accepts: "path", flags: path | reloadable,
			help: "Private key for peer-client-cert-file.",
		},
		{
			name: "peer-trusted-ca-file", value: text{&c.PeerTLS.TrustedCAFile}, accepts: "path", flags: path | reloadable,
			help: "CA certificates used to verify other members.",
		},
		{
			name: "peer-cert-allowed-cn", value: list{&c.PeerTLS.AllowedCNs},
			help: "Allowed common names for peer certificates. A certificate must have one of them.",
		},
		{
			name: "peer-cert-allowed-hostname", value: list{&c.PeerTLS.AllowedHostnames},
			help: "Allowed host names for peer certificates. A certificate must contain at least one of them.",
		},
		{
			name: "peer-skip-client-san-verification", value: boolean{&c.PeerTLS.SkipSANCheck}, defaultText: "false",
			help: "Skips the check that a peer certificate's subject alternative names (SANs) match the " +
				"connection's source address.",
		},
		{
			name: "peer-auto-tls", value: boolean{&c.PeerTLS.Auto}, defaultText: "false",
			help: "Generates a self-signed certificate for peer connections.",
		},
		{
			name: "peer-crl-file", value: text{&c.PeerTLS.CRLFile}, accepts: "path", flags: path | reloadable,
			help: "Certificate revocation list (CRL) for peer certificates.",
		},
	}
}

func commonSecurity(c *Config) []*option {
	return []*option{
		{
			name: "self-signed-cert-validity", value: number[uint]{&c.TLS.SelfSignedValidity}, defaultText: "1",
			accepts: "number of years",
			help:    "Validity period of the certificates that auto-tls and peer-auto-tls generate.",
		},
		{
			name: "cipher-suites", value: ciphers{&c.TLS.CipherSuites}, accepts: "list of cipher suites, by their Go names",
			help: "Cipher suites allowed for TLS 1.2. If not set, Go's defaults apply.",
		},
		{
			name: "tls-min-version", value: tlsVersion{&c.TLS.MinVersion}, defaultText: "TLS1.2",
			help: "Minimum TLS version to accept.",
		},
		{
			name: "tls-max-version", value: tlsVersion{&c.TLS.MaxVersion},
			help: "Maximum TLS version to accept. If not set, Go's default applies.",
		},
		{
			name: "cors", value: origins{&c.HTTP.CORS}, accepts: "* or list of URLs",
			help: "Origins of the web pages that may send requests to the client ports. By default, there are none.",
		},
		{
			name: "host-whitelist", value: set{&c.HTTP.HostWhitelist}, defaultText: "*",
			help: "Host names accepted in plain HTTP requests. An empty list or * accepts any host name.",
		},
	}
}
