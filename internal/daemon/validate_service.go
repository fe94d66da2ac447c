package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"kvd/internal/base/prose"
	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/doctor"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/systemd"
	"kvd/internal/transport/listen"
	"kvd/internal/transport/localhost"
)

// validateResources returns the problems that can be detected only with the service's own user and
// sandbox. It also reports settings that an unattended restart must not apply.
func validateResources(c *config.Config) config.Errors {
	v := &validation{config: c, asService: true}
	_, err := listen.ConnectionLimit()
	v.report("LimitNOFILE=", err)
	for _, output := range c.Log.Outputs {
		if !slices.Contains([]string{"default", "stderr", "stdout", "systemd/journal"}, output) {
			v.report("log-outputs", checkWritable(output))
		}
	}
	for _, u := range slices.Concat(c.SocketURLs(systemd.SocketClient), c.SocketURLs(systemd.SocketPeer)) {
		// Skip an existing socket, because it may belong to systemd and be in a directory that the
		// service cannot write.
		network, path := listen.Address(u)
		isFile := network == "unix" && !strings.HasPrefix(path, "@")
		if isFile && unix.Access(path, unix.F_OK) != nil {
			v.report(u.String(), checkWritable(path))
		}
	}
	paths := c.Paths()
	segments, _ := fs.Glob(os.DirFS(paths.Log), "*.wal") // The data-dir check reports an unreadable directory.
	if unix.Access(paths.Database, unix.F_OK) == nil {
		v.report("data-dir", checkWritable(paths.Database))
		if len(segments) == 0 {
			v.report("wal-dir", fmt.Errorf("%s has no WAL for the database %s; move the WAL there while the member is stopped",
				paths.Log, paths.Database))
		} else {
			v.report("wal-dir", checkWritable(filepath.Join(paths.Log, segments[len(segments)-1])))
		}
	}
	if c.Unsafe.ForceNewCluster && !paths.Forced() {
		v.report("force-new-cluster", errors.New("a restart would remove all other members from the cluster; "+
			"remove the option, or restart with systemctl if that is intended"))
	}
	return v.faults
}

// validateAddressSpace returns an error if this process's limit on address space is too low to map the database.
func validateAddressSpace(c *config.Config) config.Errors {
	if kind, _ := kindOf(c); kind == datadir.Proxy { // validate reports the error.
		return nil
	}
	v := &validation{config: c, asService: true}
	var limit unix.Rlimit
	err := unix.Getrlimit(unix.RLIMIT_AS, &limit)
	if err == nil {
		err = checkAddressSpace(limit.Cur, c.Store.QuotaBytes)
	}
	v.report("LimitAS=", err)
	return v.faults
}

// checkAddressSpace rejects only a limit with which a member cannot run at all. Its advice also leaves room for the
// second mapping that a member has while it replaces its database.
func checkAddressSpace(limit uint64, quota int64) error {
	const runtimeGiB = 2 // the address space of a process with a small heap
	mappedGiB := uint64(math.Ceil(float64(store.MmapBytesFor(quota)) / (1 << 30)))
	if limit>>30 >= mappedGiB+runtimeGiB {
		return nil
	}
	return fmt.Errorf("the member maps %d GiB of address space for its quota-backend-bytes, and would not start within "+
		"the limit of %d GiB; remove the limit, or raise it to %d GiB plus the member's memory",
		mappedGiB, limit>>30, 2*mappedGiB+runtimeGiB)
}

// checkWritable returns an error if a file can be neither written nor created.
func checkWritable(path string) error {
	if awaitsSystemd(path) {
		return nil
	}
	err := unix.Access(path, unix.W_OK)
	if errors.Is(err, fs.ErrNotExist) {
		err = unix.Access(filepath.Dir(path), unix.W_OK)
	}
	if err != nil {
		return fmt.Errorf("the service cannot write %s: %w", path, err)
	}
	return nil
}

// awaitsSystemd reports whether path lies in one of the unit's directories that systemd has yet to
// create, or to give to the service's user. The check leaves that to the next start.
func awaitsSystemd(path string) bool {
	for _, kind := range []string{"STATE", "RUNTIME", "CACHE", "LOGS"} {
		for _, dir := range filepath.SplitList(os.Getenv(kind + "_DIRECTORY")) {
			if !strings.HasPrefix(filepath.Clean(path)+"/", dir+"/") {
				continue
			}
			var info unix.Stat_t
			err := unix.Stat(dir, &info)
			if errors.Is(err, fs.ErrNotExist) || err == nil && int(info.Uid) != os.Geteuid() {
				return true
			}
		}
	}
	return false
}

const validateTimeout = 10 * time.Second // for the running member's responses

// validateRunning reads the data sizes of the running member, which may be an older version. It
// returns the limits of configuration c that this data would exceed. The default limits derive from
// the memory limit, so the caller must run with the service's memory limit. If the member does not
// respond, validateRunning adds a warning to c.
func validateRunning(ctx context.Context, c *config.Config) config.Errors {
	ctx, cancel := context.WithTimeout(ctx, validateTimeout)
	defer cancel()
	v := &validation{config: c, asService: true}
	gauges, err := apiclient.Transport{}.Gauges(ctx, "unix:"+c.Listen.Local)
	if err != nil {
		if kind, _ := kindOf(c); kind == datadir.Member { // validate reports the error.
			v.warn("the data was not checked against this version's limits, "+
				"because the member does not respond on its local socket: %v", err)
		}
		return nil
	}
	own := c.Paths().Own
	if _, err := os.Stat(own); errors.Is(err, os.ErrPermission) {
		v.report("data-dir", err)
	} else if !datadir.Held(own) {
		v.report("data-dir", fmt.Errorf("the running member's data is not in %s, so a restart would abandon it; "+
			"move the data while the member is stopped, or change the option back", c.Member.DataDir))
	}
	v.checkLimits(newSettings(c, "/"), gauges)
	if reason, err := RejectedTLSFiles(ctx, c); err == nil && reason != "" {
		v.warn("a restart would load files that the running member rejects: %s", strings.TrimSpace(reason))
	}
	exposed := plaintextPorts{addresses: PlaintextURLs(c.Listen)}
	if exposed.authError() != nil {
		enabled, err := authEnabledAt(ctx, c.Listen.Local)
		if err != nil {
			v.warn("could not determine whether authentication is enabled, which would prevent a start with unencrypted ports: %v", err)
		} else if enabled {
			v.report("allow-insecure-listen", exposed.authError())
		}
	}
	return v.faults
}

// checkLimits reports the limits that the running member's data would exceed. It ignores a limit that is
// already exceeded under the running version, because that is no reason to block a restart.
func (v *validation) checkLimits(s *settings, gauges map[string]int64) {
	count := func(n int64) string { return strconv.FormatInt(n, 10) }
	index := cmp.Or(gauges["kvd_index_bytes"], mvcc.MinIndexBytes(gauges["etcd_debugging_mvcc_keys_total"]))
	for _, l := range []struct {
		option, what, effect string
		used, limit, running int64 // a limit of 0 or less means unlimited
		format               func(int64) string
	}{
		{
			"quota-backend-bytes", "the database takes", "raise the NOSPACE alarm",
			gauges["etcd_mvcc_db_total_size_in_use_in_bytes"], s.config.Store.QuotaBytes,
			gauges["etcd_server_quota_backend_bytes"], prose.Bytes,
		},
		{
			"quota-index-bytes", "the index takes", "raise the NOSPACE alarm",
			index, s.indexQuota(), gauges["kvd_index_quota_bytes"], prose.Bytes,
		},
		{
			"max-leases", "the number of leases is", "reject new leases",
			gauges["kvd_leases"], s.maxLeases(), 0, count,
		},
		{
			"max-watchers", "the number of watchers is", "reject watchers",
			gauges["etcd_debugging_mvcc_watcher_total"], s.maxWatchers(), 0, count,
		},
	} {
		wouldExceed := l.limit > 0 && l.used > l.limit
		exceedsAlready := l.running > 0 && l.used > l.running
		if wouldExceed && !exceedsAlready {
			v.report(l.option, fmt.Errorf("%s %s and the limit would be %s, so the member would %s after a restart; set a higher limit",
				l.what, l.format(l.used), l.format(l.limit), l.effect))
		}
	}
}

// PlaintextURLs returns the listen URLs that need allow-insecure-listen while authentication is
// enabled. Unlike findPlaintextPorts, it works from the configuration instead of the open ports.
func PlaintextURLs(l config.Listen) []string {
	if l.AllowPlain {
		return nil
	}
	return config.URLStrings(slices.DeleteFunc(slices.Concat(l.Client, l.ClientHTTP, l.Peer), func(u url.URL) bool {
		return listen.Secure(u) || strings.HasPrefix(u.Scheme, "unix") || localhost.IsLoopback(u.Hostname())
	}))
}

// authEnabledAt asks the member at a local socket whether authentication is enabled.
func authEnabledAt(ctx context.Context, socket string) (bool, error) {
	conn, err := grpc.NewClient("unix:"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return false, err
	}
	defer conn.Close()
	status, err := pb.NewAuthClient(conn).AuthStatus(ctx, &pb.AuthStatusRequest{})
	if doctor.IsPermission(rpctypes.Error(err)) {
		return true, nil
	}
	return status.GetEnabled(), err
}
