package daemon

import (
	"context"
	"fmt"
	"path/filepath"

	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/replica/bootstrap"
	"kvd/internal/storage/vfs"
)

// remedyJoinAgain is the advice for a member of a cluster with the built-in CA that has lost its settings
// or its certificates.
const remedyJoinAgain = "run 'kvd cluster join TOKEN' here with a token from 'kvctl cluster invite' " +
	"('kvd cluster create' if this is the only member); the data is kept"

// OpenCopy opens a copy of the member's data directory as a start would, but contacts no peer. It
// reports whether authentication is enabled in the copy. The WAL must be in its default place within dir.
func OpenCopy(ctx context.Context, c *config.Config, dir string) (authEnabled bool, err error) {
	o := identityOptions(c)
	o.DataDir = dir
	o.WALDir = ""
	o.Store.NoSync = true
	o.Log.NoSync = true
	o.Machine = (&settings{config: c}).machineOptions()
	opened, err := bootstrap.Open(ctx, o)
	if err != nil {
		return false, err
	}
	return opened.Machine.View().Users.Enabled(), opened.Close()
}

// lostSettings returns a warning if the data directory was set up by "kvd cluster" but the
// configuration lacks the matching settings, for example after the package was purged. Otherwise it
// returns "".
func lostSettings(c *config.Config) string {
	certificates := filepath.Join(c.Member.DataDir, pki.TLSDirectory)
	isSetUp := vfs.Exists(filepath.Join(certificates, pki.PeerFile)) && vfs.Exists(filepath.Join(c.Member.DataDir, "member"))
	if !isSetUp || c.PeerTLS.CertFile != "" || c.PeerTLS.Auto {
		return ""
	}
	return fmt.Sprintf("%s contains the certificates of a member set up by 'kvd cluster', "+
		"but the configuration has none of its settings, so other members cannot reach this one; "+
		"restore the configuration, or %s", certificates, remedyJoinAgain)
}
