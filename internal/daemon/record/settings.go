package record

import (
	"fmt"
	"maps"
	"net/url"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/storage/vfs"
	"kvd/internal/transport/listen"
	"kvd/internal/transport/localhost"
)

// takeoverDir is the directory of "kvd takeover", which lies beside the record's directory.
const takeoverDir = "kvd-takeover"

// restoreRemedy says how a member gets its settings back.
const restoreRemedy = "to continue as before, restore the configuration " +
	"(with the built-in CA, run 'echo TOKEN | kvd cluster join -', or 'kvd cluster create' on the only member; the data is kept)"

// protections reports, for each option that protects a port, whether that protection is in effect.
func protections(c *config.Config) map[string]bool {
	requiresTLS := func(urls []url.URL) bool {
		return !slices.ContainsFunc(urls, func(u url.URL) bool { return !listen.Secure(u) && u.Scheme != "unix" })
	}
	client, peer := c.ClientTLS, c.PeerTLS
	return map[string]bool{
		"listen-client-urls":           requiresTLS(c.Listen.Client),
		"cert-file":                    client.CertFile != "",
		"trusted-ca-file":              client.TrustedCAFile != "",
		"client-cert-auth":             client.ClientCertAuth,
		"client-crl-file":              client.CRLFile != "",
		"client-cert-allowed-hostname": len(client.AllowedHostnames) > 0,
		"listen-peer-urls":             requiresTLS(c.Listen.Peer),
		"peer-cert-file":               peer.CertFile != "",
		"peer-trusted-ca-file":         peer.TrustedCAFile != "",
		"peer-client-cert-auth":        peer.ClientCertAuth,
		"peer-crl-file":                peer.CRLFile != "",
		"peer-cert-allowed-cn":         len(peer.AllowedCNs) > 0,
		"peer-cert-allowed-hostname":   len(peer.AllowedHostnames) > 0,
	}
}

// identityOptions returns the options without which a host that has no data would bootstrap a cluster
// of its own, or would do so in another place.
func identityOptions() []string { return []string{"name", "data-dir", "wal-dir", "proxy"} }

// guardedSources returns the value of record.Sources.
func guardedSources(c *config.Config) map[string]string {
	sources := c.Sources()
	protected := protections(c)
	maps.DeleteFunc(sources, func(option, _ string) bool {
		return !protected[option] && !slices.Contains(identityOptions(), option)
	})
	return sources
}

// checkSettings returns an error if a guarded option was lost together with everything else from its
// source. The loss of only some settings is an edit, and is the administrator's decision.
func (r record) checkSettings(c *config.Config) error {
	sources := slices.Collect(maps.Values(c.Sources()))
	kept := protections(c)
	// If a standalone member's data is gone, an empty store cannot be mistaken for anything that still exists.
	startsOver := r.Standalone && r.Database.isGone()
	for _, option := range identityOptions() {
		kept[option] = c.Given(option) || hasData(c.Paths()) || startsOver
	}
	// The environment can come from several files, so the loss of one of them leaves other variables.
	for _, option := range []string{"listen-client-urls", "listen-peer-urls"} {
		if r.Sources[option] == config.SourceEnvironment && !c.Given(option) {
			sources = slices.DeleteFunc(sources, func(source string) bool { return source == config.SourceEnvironment })
		}
	}
	var lost, gone []string
	effect := "it would start without data, as a new cluster"
	for _, option := range slices.Sorted(maps.Keys(r.Sources)) {
		holds, isKnown := kept[option] // A later version may guard more options.
		if holds || !isKnown || slices.Contains(sources, r.Sources[option]) {
			continue
		}
		lost = append(lost, option)
		if !slices.Contains(gone, r.Sources[option]) {
			gone = append(gone, r.Sources[option])
		}
		if !slices.Contains(identityOptions(), option) {
			effect = "it would start with weaker TLS, or with none"
		}
	}
	if len(lost) == 0 {
		return nil
	}
	return fmt.Errorf("this service last ran with %s from %s, which is now missing or has no settings, so %s; %s",
		strings.Join(lost, ", "), strings.Join(gone, " and "), effect, restoreRemedy)
}

// isStandalone reports whether a member has bootstrapped a cluster of its own, which no other host can join.
func isStandalone(c *config.Config) bool {
	isRemote := func(u url.URL) bool { return !localhost.IsLoopback(u.Hostname()) }
	isAlone := len(c.Cluster.Initial.Members) == 1 && c.Cluster.State != "existing"
	return isAlone && !slices.ContainsFunc(slices.Concat(c.Listen.Peer, c.Advertise.Peer), isRemote)
}

// checkUnconfigured returns an error if the service has no settings at all, although "kvd takeover" or
// "kvd cluster" has set it up. It needs no record, because a host may have data from before there were records.
func checkUnconfigured(dir string, c *config.Config) error {
	if len(c.Sources()) > 0 {
		return nil
	}
	now := configFile(c) + " is now missing or has no settings"
	anyway := fmt.Sprintf("to start with the defaults anyway, set data-dir = %q", c.Member.DataDir)
	// Only root can read the takeover's own record, so the existence of its directory has to suffice.
	if takeover := filepath.Join(filepath.Dir(dir), takeoverDir); vfs.Exists(takeover) {
		return fmt.Errorf("'kvd takeover' has run on this host, but %s; to run etcd's member with kvd, "+
			"restore the file from its copy in %s, or run 'kvd takeover' after a rollback; "+
			"to return to etcd, run 'kvd takeover --rollback'; %s", now, takeover, anyway)
	}
	if hasData(c.Paths()) && vfs.Exists(filepath.Join(c.Member.DataDir, pki.TLSDirectory, pki.PeerFile)) {
		return fmt.Errorf("%s contains a member set up by 'kvd cluster', but %s, so it would start without TLS; %s; %s",
			c.Member.DataDir, now, restoreRemedy, anyway)
	}
	return nil
}

// onlyFiles reports whether all sources are files.
func onlyFiles(sources map[string]string) bool {
	all := slices.Collect(maps.Values(sources))
	return !slices.Contains(all, config.SourceFlags) && !slices.Contains(all, config.SourceEnvironment)
}
