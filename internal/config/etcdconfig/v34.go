package etcdconfig

import (
	"slices"
	"strconv"
	"time"
)

// v34Timers returns options of the old proxy that kvd's has, too. They count
// milliseconds there.
func v34Timers() []string {
	return []string{"proxy-failure-wait", "proxy-refresh-interval", "proxy-dial-timeout"}
}

func isV34(name string) bool {
	return slices.Contains(append(v34Timers(), "proxy", "proxy-write-timeout", "proxy-read-timeout", "discovery"), name)
}

// translateV34 translates what an etcd 3.4 was to become: a proxy, or a member of
// a cluster that etcd's old discovery service names. Where it was neither, the
// options that go with it mean nothing.
func (c *Config) translateV34() {
	if d := c.v34["discovery"]; d.Text != "" {
		c.lose(OnFirstStart, d.From, "the discovery service of etcd v2 is gone, and a first start would make a cluster of its own; "+
			"name the members with initial-cluster")
	}
	proxy := c.v34["proxy"]
	switch proxy.Text {
	case "", "off", "false": // YAML's off
		return
	case "on", "readonly":
	case "true":
		proxy.Text = "on"
	default:
		c.refuse("proxy", proxy.From, "invalid value %q for proxy", proxy.Text)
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
			c.refuse(name, set.From, "invalid value %q: want milliseconds", set.Text)
			continue
		}
		c.Settings[name] = &Setting{Text: (time.Duration(n) * time.Millisecond).String(), From: set.From}
	}
	for _, name := range []string{"proxy-write-timeout", "proxy-read-timeout"} {
		if set := c.v34[name]; set.Text != "" && set.Text != "0" {
			c.lose(NoEffect, set.From, "kvd's proxy has no such limit: calls end when their client's do")
		}
	}
}
