package config

import "net/url"

// etcd warns about sizes above these limits.
const (
	suggestedMaxQuota   = 8 << 30
	suggestedMaxRequest = 10 << 20
)

// Sizes below these limits are unusable and suggest a missing unit.
const (
	minUsefulQuota   = 16 << 10 // an empty database is larger
	minUsefulRequest = 128
)

// warnAboutOddValues warns about values that are valid but probably unintended.
func (c *Config) warnAboutOddValues() {
	switch {
	case c.Member.Name != "default" || c.Proxy.Mode != "off":
	case c.Given("initial-advertise-peer-urls") && !c.Given("initial-cluster") && c.Cluster.Initial.Members["default"] != nil:
		c.warn("name is not set, so initial-cluster is default=http://localhost:2380, and a first start that " +
			"advertises other peer URLs will fail; set name")
	default:
		c.warn("name is not set; members of one cluster must not share the name %q", c.Member.Name)
	}
	if c.Given("max-snapshots") {
		c.warn("max-snapshots is deprecated by etcd and will be removed")
	}
	if c.Given("v2-deprecation") {
		c.warn("v2-deprecation has no effect")
	}
	if c.Given("backend-batch-limit") {
		c.warn("backend-batch-limit has no effect: kvd does not need it")
	}
	if c.Store.QuotaBytes > suggestedMaxQuota {
		c.warn("quota-backend-bytes %d is more than the suggested maximum of %d", c.Store.QuotaBytes, int64(suggestedMaxQuota))
	}
	if n := c.Store.QuotaBytes; n > 0 && n < minUsefulQuota {
		c.warn(`quota-backend-bytes is %d bytes, less than an empty database, so every write is rejected; `+
			`a size may have a unit, like "8GiB"`, n)
	}
	if n := c.Limits.RequestBytes; n > 0 && n < minUsefulRequest {
		c.warn(`max-request-bytes is %d bytes, too few for most requests; a size may have a unit, like "10MiB"`, n)
	}
	if c.Limits.RequestBytes > suggestedMaxRequest {
		c.warn("max-request-bytes %d is more than the suggested maximum of %d", c.Limits.RequestBytes, suggestedMaxRequest)
	}
	if c.Store.FreelistType != "array" && c.Store.FreelistType != "map" {
		c.warn("backend-bbolt-freelist-type %q is unknown; using map", c.Store.FreelistType)
		c.Store.FreelistType = "map"
	}
	if c.HTTP.Metrics != "basic" && c.HTTP.Metrics != "extensive" {
		c.warn("metrics %q is unknown; using basic", c.HTTP.Metrics)
		c.HTTP.Metrics = "basic"
	}
	if peers := c.PeerTLS; peers.Auto && peers.empty() && peers.TrustedCAFile != "" {
		c.warn("with peer-auto-tls, each member has a self-signed certificate and is accepted only if " +
			"peer-trusted-ca-file contains it; remove one of the two options")
	}
	c.warnAboutUnusedTLS("the client URLs", c.Listen.clients(), c.ClientTLS)
	c.warnAboutUnusedTLS("listen-peer-urls", c.Listen.Peer, c.PeerTLS)
}

// warnAboutUnusedTLS warns about TLS settings that do not apply to unencrypted URLs.
func (c *Config) warnAboutUnusedTLS(where string, all []url.URL, files Certificates) {
	for _, u := range all {
		if u.Scheme != "http" && u.Scheme != "unix" {
			continue
		}
		if !files.empty() {
			c.warn("%s: %s is not encrypted; certificate and key are ignored for it", where, u.String())
		}
		if files.ClientCertAuth {
			c.warn("%s: %s is not encrypted; client certificates are not requested", where, u.String())
		}
	}
}
