package config

import (
	"fmt"
	"strings"
	"time"
)

const leastTTL = time.Second

// checkProxy checks how a proxy serves a cluster.
func checkProxy(c *Config, reject rejectFunc) {
	p := c.Proxy
	if p.Refresh <= 0 {
		reject("a proxy has to look who the members are", "use 30s, for one", "proxy-refresh-interval")
	}
	if p.LeasingPrefix != "" {
		if p.Mode == "readonly" {
			reject("a read-only proxy writes nothing, not even which keys it owns", "leave the prefix out", "proxy-leasing-prefix", "proxy")
		}
		checkTTL(p.LeasingTTL, reject, "proxy-leasing-ttl", "proxy-leasing-prefix")
	}
	if p.ResolverPrefix == "" {
		return
	}
	checkTTL(p.ResolverTTL, reject, "proxy-resolver-ttl", "proxy-resolver-prefix")
	switch options := []string{"proxy-resolver-prefix", "advertise-client-urls"}; {
	case strings.HasSuffix(p.ResolverPrefix, "/"):
		reject("a slash is put behind the prefix", "leave the one at its end out", options...)
	case p.Mode != "off" && !c.Given("advertise-client-urls"):
		reject("a proxy is registered with its --advertise-client-urls, which are not set", "set them to the URL that clients reach this proxy at", options...)
	case p.Mode == "readonly":
		reject("a read-only proxy writes nothing, not even where it is", "leave the prefix out", options...)
	}
}

func checkTTL(ttl time.Duration, reject rejectFunc, options ...string) {
	if ttl < leastTTL || ttl%time.Second != 0 {
		reject(fmt.Sprintf("%s cannot be the time of a lease", ttl), "use whole seconds, one at least", options...)
	}
}
