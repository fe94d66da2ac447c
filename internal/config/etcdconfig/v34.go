package etcdconfig

import (
	"slices"
	"strconv"
	"time"
)

// v34Timers returns the etcd 3.4 proxy options that kvd's proxy also has. etcd measures them in
// milliseconds.
func v34Timers() []string {
	return []string{"proxy-failure-wait", "proxy-refresh-interval", "proxy-dial-timeout"}
}

func isV34(name string) bool {
	return slices.Contains(append(v34Timers(), "proxy", "proxy-write-timeout", "proxy-read-timeout", "discovery"), name)
}

// translateV34 translates the etcd 3.4 options for proxy mode and v2 discovery. The proxy's other
// options are ignored unless proxy mode is enabled.
func (c *Config) translateV34() {
	if d := c.v34["discovery"]; d.Text != "" {
		c.lose(OnFirstStart, d.From, "the etcd v2 discovery service is not supported, so a first start would bootstrap "+
			"a separate cluster; list the members in initial-cluster")
	}
	proxy := c.v34["proxy"]
	switch proxy.Text {
	case "", "off", "false": // YAML 1.1 parses off as false
		return
	case "on", "readonly":
	case "true":
		proxy.Text = "on"
	default:
		c.reject("proxy", proxy.From, "invalid value %q for proxy", proxy.Text)
		return
	}
	c.Settings["proxy"] = &Setting{proxy.Text, proxy.From, "kvd's proxy serves the v3 API"}
	for _, name := range v34Timers() {
		set := c.v34[name]
		if set.Text == "" {
			continue
		}
		n, err := strconv.ParseUint(set.Text, 10, 32)
		if err != nil {
			c.reject(name, set.From, "invalid value %q: want milliseconds", set.Text)
			continue
		}
		c.Settings[name] = &Setting{Text: (time.Duration(n) * time.Millisecond).String(), From: set.From}
	}
	for _, name := range []string{"proxy-write-timeout", "proxy-read-timeout"} {
		if set := c.v34[name]; set.Text != "" && set.Text != "0" {
			c.lose(NoEffect, set.From, "kvd's proxy has no such timeout: a request lasts until its client cancels it")
		}
	}
}
