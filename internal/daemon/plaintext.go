package daemon

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/metric"
	"kvd/internal/config"
	"kvd/internal/systemd"
	"kvd/internal/transport/listen"
)

// plaintextPorts tracks the client and peer ports that are unencrypted and reachable from other
// hosts. An attacker on the network can read and modify the traffic on them. Metrics ports do not
// count, because they accept neither secrets nor commands.
//
// Authentication would give a false sense of security with such ports: passwords and tokens would
// cross the network in the clear, and a plaintext peer port accepts writes from any sender.
// Therefore:
//
//   - A member with such ports does not start if authentication is enabled.
//   - A member with such ports rejects AuthEnable before proposing it.
//   - If authentication is enabled through another member, the member keeps running, because an
//     outage would be worse. Its logs, status and metrics report that its next start will fail.
//
// The allow-insecure-listen option disables all three checks.
type plaintextPorts struct {
	addresses []string
	authOn    atomic.Bool // whether authentication was enabled at the last poll
}

// findPlaintextPorts returns the addresses of the plaintext ports that other hosts can reach. It
// returns nil if allow-insecure-listen is set.
func findPlaintextPorts(c config.Listen, open *ports) []string {
	if c.AllowPlain {
		return nil
	}
	var all []string
	for _, p := range slices.Concat(open.client, open.http, open.peer) {
		if p.Plain() && isRemote(p) {
			all = append(all, p.Addr().String())
		}
	}
	return all
}

// isRemote reports whether other hosts can reach a port.
func isRemote(p *listen.Port) bool {
	tcp, ok := p.Addr().(*net.TCPAddr)
	return ok && !tcp.IP.IsLoopback()
}

// authError returns the reason why the member must not start with authentication enabled, or nil if
// it may.
func (p *plaintextPorts) authError() error {
	if len(p.addresses) == 0 {
		return nil
	}
	return fmt.Errorf("authentication is enabled, but passwords, tokens and writes would be exposed to the network on %s; "+
		"use https URLs, listen on loopback, or set allow-insecure-listen = true (in a container, "+
		"KVD_ALLOW_INSECURE_LISTEN=true) if the network is trusted", strings.Join(p.addresses, ", "))
}

// checkStart returns a ConfigError if authentication is enabled and the member has exposed ports.
func (p *plaintextPorts) checkStart(auth bool) error {
	if err := p.authError(); err != nil && auth {
		return &ConfigError{err}
	}
	return nil
}

// warn registers the metric for exposed ports and logs a warning if there are any.
func (p *plaintextPorts) warn(ctx context.Context, log *slog.Logger, registry prometheus.Registerer) {
	metric.In(registry).GaugeFunc("kvd_insecure_listeners",
		"Number of plaintext ports that other hosts can reach; 0 if allow-insecure-listen is set.",
		func() int64 { return int64(len(p.addresses)) })
	if len(p.addresses) == 0 {
		return
	}
	log.LogAttrs(ctx, slog.LevelWarn, "listening in plaintext on a non-loopback address, "+
		"so an attacker on the network can read and modify the traffic; "+
		"use https URLs, or set allow-insecure-listen = true if the network is trusted",
		systemd.Message(systemd.MessageExposed), slog.Any("addresses", p.addresses))
}

// observeAuth logs an error when authentication becomes enabled through another member while this
// one has exposed ports. It logs once for each such change.
func (p *plaintextPorts) observeAuth(ctx context.Context, log *slog.Logger, auth bool) {
	was := p.authOn.Swap(auth)
	if auth && !was && p.authError() != nil {
		log.LogAttrs(ctx, slog.LevelError, "authentication was enabled while this member has plaintext ports, so its next start will fail",
			systemd.Message(systemd.MessageExposed), slog.Any("error", p.authError()))
	}
}

// statusNote returns the text that the status line shows about exposed ports, or "".
func (p *plaintextPorts) statusNote() string {
	if p.authOn.Load() && p.authError() != nil {
		return "; INSECURE: authentication is enabled and a plaintext port is exposed to the network"
	}
	return ""
}
