package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	signing "kvd/internal/authority"
	"kvd/internal/config"
	"kvd/internal/datadir"
	"kvd/internal/listen"
	"kvd/internal/member"
	"kvd/internal/sd"
)

// surveyLimit is how long an administrator's question waits for other members.
const surveyLimit = 2 * time.Second

// clusterAuthority is this host's part in the cluster's authority. It may hold the keys or not, and
// that changes while it runs.
type clusterAuthority struct {
	m           *memberRole
	keyring     *signing.Keyring
	invitations *signing.TokenStore
}

// hasOwnCertificates reports whether the member shows what its cluster's authority signs.
func hasOwnCertificates(c *config.Config) bool {
	return c.PeerTLS.CertFile == filepath.Join(c.Member.DataDir, signing.TLSDirectory, signing.PeerFile)
}

// openAuthority reads the keys of the authority, if they are on this host, and makes a place for them if
// the cluster has one.
func (m *memberRole) openAuthority() error {
	root, err := os.OpenRoot(m.config.Member.DataDir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	files := signing.Files{Dir: datadir.Dir{Root: root}}
	if !signing.Exists(files) && !hasOwnCertificates(m.config) {
		return root.Close()
	}
	if path, err := sd.CredentialPath("credential:"+signing.Credential, os.Getenv); err == nil {
		if files.Secret, err = os.ReadFile(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return errors.Join(err, root.Close())
		}
	}
	keyring, err := signing.OpenKeyring(files, m.log)
	if err != nil {
		return errors.Join(refuseFile(m.config.Member.DataDir, "the cluster's authority", err), root.Close())
	}
	m.authority, m.guests = &clusterAuthority{m, keyring, signing.NewTokenStore(files)}, listen.NewGuests()
	return nil
}

// elsewhere reports whether the cluster's hosts bring certificates of their own.
func (c *clusterAuthority) elsewhere() bool {
	a := c.keyring.Authority()
	return a != nil && a.External()
}

// holders returns the members that can sign and answer in time, and their policy.
func (c *clusterAuthority) holders(ctx context.Context) ([]member.Member, signing.Policy) {
	ctx, cancel := context.WithTimeout(ctx, surveyLimit)
	defer cancel()
	fleet := signing.Fleet{Self: c.m.opened.ID, Remote: c.m.transport.Client()}
	return fleet.Holders(ctx, c.m.replica.View().Members.Members(), c.keyring)
}

// otherHolders returns them without this member; nil: there are none.
func (c *clusterAuthority) otherHolders(ctx context.Context) (others []member.Member) {
	all, _ := c.holders(ctx)
	for _, m := range all {
		if m.ID != c.m.opened.ID {
			others = append(others, m)
		}
	}
	return others
}

// errNotHeld is the answer of a host that cannot sign.
var errNotHeld = errors.New("this host does not hold the cluster's authority")

// notHeld returns errNotHeld with where to ask instead.
func (c *clusterAuthority) notHeld(holders []member.Member) error {
	remedy := `no member answers that does: start one, or ask on its host if it runs an older kvd; if all are lost, see "kvd cluster create --new-authority"`
	if holders != nil {
		remedy = "ask on the host of " + strings.Join(namesOf(holders), " or ")
	}
	if err := c.keyring.Locked(); err != nil {
		return fmt.Errorf("%w (%w): %s", errNotHeld, err, remedy)
	}
	return fmt.Errorf("%w: %s", errNotHeld, remedy)
}

func namesOf(all []member.Member) []string {
	names := []string{}
	for _, m := range all {
		names = append(names, cmp.Or(m.Name, m.ID.String()))
	}
	return names
}

// refuseFile is the error of a start for what is in the data directory, where files are named as from there.
func refuseFile(dataDir, what string, err error) error {
	if file := (*fs.PathError)(nil); errors.As(err, &file) {
		if !filepath.IsAbs(file.Path) {
			file = &fs.PathError{Op: file.Op, Path: filepath.Join(dataDir, file.Path), Err: file.Err}
		}
		err = datadir.Explain(file)
	}
	return refusal(fmt.Errorf("%s: %w", what, err))
}

// serveAuthority answers hosts that have no good certificate.
func (m *memberRole) serveAuthority() {
	if m.authority == nil {
		return
	}
	door := signing.NewJoinServer(m.authority.keyring, m.authority.invitations, joinable{m}, m.log)
	m.services.start("joining hosts", func(ctx context.Context) error { return door.Serve(ctx, m.guests) })
}

// joinable is the cluster as hosts join it.
type joinable struct{ m *memberRole }

// Members implements authority.Cluster.
func (j joinable) Members(ctx context.Context) ([]member.Member, error) {
	if err := j.m.replica.Barrier(ctx); err != nil {
		return nil, err
	}
	return j.m.replica.View().Members.Members(), nil
}

// AddLearner implements authority.Cluster.
func (j joinable) AddLearner(ctx context.Context, peerURL string) error {
	err := j.m.api.AddLearner(ctx, peerURL)
	if err != nil && err.Error() == rpctypes.ErrUnhealthy.Error() {
		return errors.New("all members have to be up, and connected for five seconds")
	}
	return err
}

// Known implements authority.Cluster.
func (j joinable) Known() signing.Membership { return j.m.replica.View().Members }

// Settings implements authority.Cluster.
func (j joinable) Settings() map[string]string { return sharedSettings(j.m.config) }
