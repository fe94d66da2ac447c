package daemon

import (
	"log/slog"
	"os"

	"kvd/internal/config"
	"kvd/internal/health/symptom"
	"kvd/internal/storage/datadir"
)

// warnAboutBitnamiDefaults logs and returns the symptoms of settings that were written for Bitnami's image,
// and that rely on its defaults. The data directory must exist.
func warnAboutBitnamiDefaults(c *config.Config, log *slog.Logger) (found symptom.List) {
	warn := func(kind symptom.Kind, text string) {
		log.Warn(text)
		found = append(found, symptom.Symptom{Kind: kind, Text: text})
	}
	volume := datadir.BitnamiVolume()
	if volume != "" && datadir.MountPointOf(c.Member.DataDir) == "/" { // A member without data does not start like this.
		warn(symptom.VolumeUnused, "the data is not in the volume for Bitnami's image, and is lost when the container is recreated; "+
			"save a snapshot of any data that you need, and set ETCD_DATA_DIR="+volume+" (KVD_DATA_DIR if the command is kvd)")
	}
	isForBitnami := volume != "" || os.Getenv("ALLOW_NONE_AUTHENTICATION") != "" ||
		os.Getenv("ETCD_ROOT_PASSWORD") != "" || os.Getenv("ETCD_ROOT_PASSWORD_FILE") != ""
	if datadir.InImage() && isForBitnami && !c.Given("listen-client-urls") {
		warn(symptom.LoopbackOnly, "unlike Bitnami's image, kvd listens only on loopback by default, so remote clients cannot connect; "+
			"set ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 and ETCD_ADVERTISE_CLIENT_URLS (with KVD_ if the command is kvd)")
	}
	return found
}
