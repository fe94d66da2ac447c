package config

import (
	"fmt"
	"strings"
	"time"
)

const minTTL = time.Second

// checkProxy validates the proxy options.
func checkProxy(c *Config, reject rejectFunc) {
	p := c.Proxy
	if p.Refresh <= 0 {
		reject("the refresh interval must be positive", "use 30s, for example", "proxy-refresh-interval")
	}
	if p.LeasingPrefix != "" {
		if p.Mode == "readonly" {
			reject("a read-only proxy cannot write the keys that record ownership",
				"remove the prefix option", "proxy-leasing-prefix", "proxy")
		}
		checkTTL(p.LeasingTTL, reject, "proxy-leasing-ttl", "proxy-leasing-prefix")
	}
	if p.ResolverPrefix == "" {
		return
	}
	checkTTL(p.ResolverTTL, reject, "proxy-resolver-ttl", "proxy-resolver-prefix")
	switch options := []string{"proxy-resolver-prefix", "advertise-client-urls"}; {
	case strings.HasSuffix(p.ResolverPrefix, "/"):
		reject("the prefix must not end with a slash", "remove the trailing slash", options...)
	case p.Mode != "off" && !c.Given("advertise-client-urls"):
		reject("a proxy registers its --advertise-client-urls, which is not set",
			"set it to the URL at which clients reach this proxy", options...)
	case p.Mode == "readonly":
		reject("a read-only proxy cannot write its registration", "remove the prefix option", options...)
	}
}

func checkTTL(ttl time.Duration, reject rejectFunc, options ...string) {
	if ttl < minTTL || ttl%time.Second != 0 {
		reject(fmt.Sprintf("%s is not a valid lease TTL", ttl), "use a whole number of seconds, at least 1s", options...)
	}
}
