package daemon

import (
	"log/slog"
	"os"

	"kvd/internal/config"
	"kvd/internal/health"
	"kvd/internal/storage/datadir"
)

// warnAboutBitnamiDefaults logs and returns the symptoms of settings that were written for Bitnami's image,
// and that rely on its defaults. The data directory must exist.
func warnAboutBitnamiDefaults(c *config.Config, log *slog.Logger) (found health.Problems) {
	warn := func(p health.Problem) {
		log.Warn(p.WithRemedy())
		found = append(found, p)
	}
	volume := datadir.BitnamiVolume()
	if volume != "" && datadir.MountPointOf(c.Member.DataDir) == "/" { // A member without data does not start like this.
		warn(health.New(health.VolumeUnused, "dir", volume))
	}
	isForBitnami := volume != "" || os.Getenv("ALLOW_NONE_AUTHENTICATION") != "" ||
		os.Getenv("ETCD_ROOT_PASSWORD") != "" || os.Getenv("ETCD_ROOT_PASSWORD_FILE") != ""
	if datadir.InImage() && isForBitnami && !c.Given("listen-client-urls") {
		warn(health.New(health.LoopbackOnly))
	}
	return found
}
