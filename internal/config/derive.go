package config

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"math"
	"net"
	"net/url"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/internal/storage/datadir"
	"kvd/internal/systemd"
)

// Defaults that etcd substitutes for a zero value.
const (
	defaultSnapshotCount   = 10000
	defaultQuota           = 2 << 30
	defaultBatchLimit      = 10000
	defaultCompactionBatch = 1000
	defaultCompactionSleep = 10 * time.Millisecond
	defaultWarnUnary       = 300 * time.Millisecond
	defaultProgress        = 10 * time.Minute
	defaultBcryptCost      = 10
)

// Bounds that etcd enforces by adjusting the value.
const (
	minProgress    = 100 * time.Millisecond
	minRaftTimeout = 5 * time.Second
	minBcryptCost  = 4
	maxBcryptCost  = 31
)

// derive computes the values that depend on other options, in the same order as etcd.
func (l *loader) derive(host func() (string, error)) {
	c := l.config
	switch c.Log.Format {
	case "console": // etcd's name for text
		c.Log.Format = "text"
	case "":
		c.Log.Format = "auto"
	}
	discovering := c.SRV.Domain != "" || c.SRV.Suffix != "" || len(c.Discovery.Endpoints) > 0
	if discovering && !c.Given("initial-cluster") {
		l.derived("initial-cluster", "a discovery option", "")
	}
	l.deriveHost(host)
	if c.Member.Name != "default" && !c.Given("initial-cluster") && !discovering {
		l.derived("initial-cluster", "name and initial-advertise-peer-urls", l.ownCluster())
	}
	if c.Member.DataDir == "" {
		l.deriveDataDir()
	}
	l.deriveZeros()
	l.deriveBounds()
	l.deriveFlush()
	l.deriveRetention()
	l.deriveCredentials()
	l.deriveLocalSocket()
}

// localSocket is the name of the Unix socket in the unit's runtime directory.
const localSocket = "kvd.sock"

// deriveLocalSocket sets the default path of the local socket, unless a listen URL already uses
// that path.
func (l *loader) deriveLocalSocket() {
	c := l.config
	switch c.Listen.Local {
	case "none":
		c.Listen.Local = ""
		return
	case "":
	default:
		return
	}
	dir := systemd.Runtime.Path(l.getenv)
	from := string(systemd.Runtime)
	if dir == "" && l.forTool {
		from, dir = unitRuntimeDir(c.File)
	}
	if dir == "" {
		return
	}
	if path := filepath.Join(dir, localSocket); !c.Listen.servesAt(path) {
		l.derived("local-socket", from, path)
	}
}

// derived sets an option to a computed value. The argument "from" describes what the value was
// computed from.
func (l *loader) derived(name, from, text string) {
	o := l.names[name]
	if err := o.value.set(text); err != nil {
		at := l.firstLocation(from)
		l.errs = append(l.errs, at.newError(name, fmt.Sprintf("derived from %s: %v", from, err), ""))
		return
	}
	l.config.origins[name] = Origin{Derived, "derived from " + from}
}

// firstLocation takes a space-separated list of option names, and returns the location of the first one
// that was set explicitly.
func (l *loader) firstLocation(names string) location {
	for _, name := range strings.Fields(names) {
		if place, ok := l.places[name]; ok {
			return place
		}
	}
	return location{Origin: Origin{FromDefault, "defaults"}}
}

// ownCluster returns an initial-cluster value that contains only this member.
func (l *loader) ownCluster() string {
	c := l.config
	name := cmp.Or(c.Member.Name, "default")
	var pairs []string
	for _, u := range c.Advertise.Peer {
		pairs = append(pairs, name+"="+u.String())
	}
	return strings.Join(pairs, ",")
}

// deriveHost replaces localhost in the default advertised URLs with a routable address if this
// member listens on all addresses.
func (l *loader) deriveHost(host func() (string, error)) {
	c := l.config
	for _, side := range []struct {
		option      string
		advertised  []url.URL
		listen      []url.URL
		defaultText string
	}{
		{"initial-advertise-peer-urls", c.Advertise.Peer, c.Listen.Peer, "http://localhost:2380"},
		{"advertise-client-urls", c.Advertise.Client, c.Listen.Client, "http://localhost:2379"},
	} {
		if joinURLs(side.advertised) != side.defaultText || len(side.listen) == 0 || side.listen[0].Hostname() != "0.0.0.0" {
			continue
		}
		name, err := host()
		if err != nil {
			c.warn("%s remains %s because there is no default route (%v)", side.option, side.defaultText, err)
			continue
		}
		u := url.URL{Scheme: "http", Host: net.JoinHostPort(name, side.listen[0].Port())}
		l.derived(side.option, "the default route", u.String())
	}
}

// defaultHost returns this host's address on the default route, preferring IPv4. Connecting a UDP
// socket makes the kernel look up the route without sending a packet. The destination addresses are
// reserved for documentation and are never assigned.
func defaultHost() (string, error) {
	conn, err := net.Dial("udp4", "192.0.2.1:9")
	if err != nil {
		if conn, err = net.Dial("udp6", "[2001:db8::1]:9"); err != nil {
			return "", err
		}
	}
	defer conn.Close()
	host, _, err := net.SplitHostPort(conn.LocalAddr().String())
	return host, err
}

func (l *loader) deriveDataDir() {
	if dir := systemd.State.Path(l.getenv); dir != "" && !l.asEtcd {
		dir, problem := usedStateDirectory(dir, systemd.State.Paths(l.getenv)[0])
		if problem != "" {
			l.errs = append(l.errs,
				atVariable(string(systemd.State)).newError("data-dir", problem, "set data-dir to the one to serve"))
		}
		l.derived("data-dir", string(systemd.State), dir)
		return
	}
	if l.forTool {
		if unit, dir := unitDataDir(l.config.File); dir != "" {
			l.derived("data-dir", unit, dir)
			return
		}
	}
	l.derived("data-dir", "name", l.config.Member.Name+".etcd")
	l.config.warn("data-dir is not set; using %s in the working directory", l.config.Member.DataDir)
}

// usedStateDirectory chooses between the state directory that has kvd's name and the unit's first one.
// The first one may hold the member's data, because kvd up to 1.11 stored it there.
func usedStateDirectory(named, first string) (dir, problem string) {
	hasMember := func(dir string) bool {
		kind, _ := datadir.Identify(dir) // Startup reports an error in the data directory.
		return kind == datadir.Member
	}
	switch {
	case first == named || !hasMember(first):
		return named, ""
	case hasMember(named):
		return first, fmt.Sprintf("the unit's state directories %s and %s both contain a member", first, named)
	}
	return first, ""
}

// deriveZeros replaces zero values that mean "use the default".
func (l *loader) deriveZeros() {
	c := l.config
	c.Raft.SnapshotCount = cmp.Or(c.Raft.SnapshotCount, defaultSnapshotCount)
	c.Store.QuotaBytes = cmp.Or(c.Store.QuotaBytes, defaultQuota)
	c.Store.BatchLimit = cmp.Or(c.Store.BatchLimit, defaultBatchLimit)
	c.Compaction.BatchLimit = cmp.Or(c.Compaction.BatchLimit, defaultCompactionBatch)
	c.Compaction.SleepInterval = cmp.Or(c.Compaction.SleepInterval, defaultCompactionSleep)
	c.Limits.WarnUnary = cmp.Or(c.Limits.WarnUnary, defaultWarnUnary)
	c.Watch.ProgressInterval = cmp.Or(c.Watch.ProgressInterval, defaultProgress)
	if len(c.Log.Outputs) == 0 {
		c.Log.Outputs = []string{"default"}
	}
}

// deriveBounds adjusts the out-of-range values that etcd adjusts instead of rejecting, and warns
// about each.
func (l *loader) deriveBounds() {
	c := l.config
	for name, timeout := range map[string]*time.Duration{
		"raft-read-timeout": &c.Raft.ReadTimeout, "raft-write-timeout": &c.Raft.WriteTimeout,
	} {
		if *timeout < minRaftTimeout {
			*timeout = minRaftTimeout
			c.warn("%s increased to minimum value: %v", name, minRaftTimeout)
		}
	}
	if c.Watch.ProgressInterval < minProgress {
		c.Watch.ProgressInterval = minProgress
		c.warn("watch-progress-notify-interval increased to minimum value: %v", minProgress)
	}
	if c.Auth.BcryptCost < minBcryptCost || c.Auth.BcryptCost > maxBcryptCost {
		c.warn("bcrypt-cost %d is not between %d and %d; using %d",
			c.Auth.BcryptCost, minBcryptCost, maxBcryptCost, defaultBcryptCost)
		c.Auth.BcryptCost = defaultBcryptCost
	}
	slices.Sort(c.Warnings) // map iteration order is random
	for _, suite := range tls.InsecureCipherSuites() {
		if slices.Contains(c.TLS.CipherSuites, suite.ID) {
			c.warn("cipher-suites: %s is no longer considered secure", suite.Name)
		}
	}
}

// MaxFlushDelay returns how long a flush may be postponed while small changes keep arriving. It is 0 if the flush
// interval is set, because that is then a limit.
func (c *Config) MaxFlushDelay() time.Duration {
	if c.Given("flush-interval") || c.legacy.batchInterval > 0 {
		return 0
	}
	return time.Second
}

// deriveFlush applies backend-batch-interval, which is etcd's name for flush-interval.
func (l *loader) deriveFlush() {
	c := l.config
	if c.legacy.batchInterval > 0 && !c.Given("flush-interval") {
		l.derived("flush-interval", "backend-batch-interval", c.legacy.batchInterval.String())
	}
}

// deriveRetention parses auto-compaction-retention according to the compaction mode. checkCompaction
// reports an invalid mode.
func (l *loader) deriveRetention() {
	c := &l.config.Compaction
	n, err := strconv.Atoi(cmp.Or(c.Retention, "0")) // etcd accepts an empty value.
	switch {
	case err == nil && n >= 0 && c.Mode == "revision":
		c.Revisions = int64(n)
		return
	case err == nil && n >= 0:
		if int64(n) > math.MaxInt64/int64(time.Hour) {
			l.rejectRetention(errRange)
			return
		}
		c.Window = time.Duration(n) * time.Hour
		return
	}
	d, err := time.ParseDuration(c.Retention)
	if err != nil {
		l.rejectRetention(err)
		return
	}
	if c.Mode == "revision" { // etcd treats the nanoseconds as a revision count
		c.Revisions = int64(d)
		return
	}
	c.Window = d
}

func (l *loader) rejectRetention(err error) {
	const name = "auto-compaction-retention"
	l.bad[name] = true
	l.errs = append(l.errs, l.firstLocation(name).newError(name, fmt.Sprintf("error parsing CompactionRetention: %v", err),
		"want "+l.names[name].want()))
}

// deriveCredentials resolves paths that refer to systemd credentials.
func (l *loader) deriveCredentials() {
	for _, o := range l.table {
		resolve := func(text string) (string, error) { return l.credential(o.name, text) }
		switch {
		case o.name == "auth-token":
			resolve = l.tokenCredentials
		case !o.is(path):
			continue
		}
		file, err := resolve(o.value.text())
		if err == nil {
			err = o.value.set(file)
		}
		if err != nil {
			l.bad[o.name] = true
			l.errs = append(l.errs, l.firstLocation(o.name).newError(o.name, err.Error(), ""))
		}
	}
}
