package daemon

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/api"
	"kvd/internal/api/credential"
	"kvd/internal/backup"
	"kvd/internal/base/metric"
	"kvd/internal/config"
)

// registerSettings exports the settings that should be the same on all members, so that "kvctl
// doctor" can compare them.
func registerSettings(registry prometheus.Registerer, c *config.Config) {
	info := metric.In(registry).Gauges("kvd_setting_info", "A setting that should be the same on all members; always 1.", "name", "value")
	for name, value := range comparableSettings(c) {
		info.WithLabelValues(name, strings.ToValidUTF8(value, "?")).Set(1)
	}
}

// comparableSettings returns the cluster-wide settings in a normalized form, so that equivalent
// settings compare equal. The values contain no secrets, paths or URLs, because metrics are served
// without authentication.
func comparableSettings(c *config.Config) map[string]string {
	values := c.ClusterWide()
	values["quota-backend-bytes"] = strconv.FormatInt(max(api.Options{QuotaBytes: c.Store.QuotaBytes}.Complete().QuotaBytes, -1), 10)
	values["auto-compaction-retention"] = c.Compaction.Window.String()
	if c.Compaction.Revisions > 0 {
		values["auto-compaction-retention"] = strconv.FormatInt(c.Compaction.Revisions, 10)
	}
	spec, _ := credential.ParseSpec(c.Auth.Token) // The member would not have started with an invalid value.
	values["auth-token"] = cmp.Or(string(spec.Kind), "none")
	if spec.Kind == credential.KindJWT {
		values["auth-token"] = fmt.Sprintf("jwt,sign-method=%s,ttl=%s", spec.JWT.Method, spec.JWT.TTL)
	}
	values["backup"] = "none"
	if targets := c.Backup.Targets; len(targets) > 0 {
		sum := sha256.Sum256([]byte(strings.Join(slices.Sorted(slices.Values(targets)), ",")))
		values["backup"] = fmt.Sprintf("targets with digest %x", sum[:4])
	}
	switch keys, err := backup.ReadKeys(c.Backup.KeyFile); {
	case err != nil: // The backup sender retries reading the file later.
		delete(values, "backup-key-file")
	case len(keys) == 0:
		values["backup-key-file"] = "none"
	default:
		values["backup-key-file"] = "key " + keys.Name()
	}
	return values
}
