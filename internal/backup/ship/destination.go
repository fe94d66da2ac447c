package ship

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/base/bounded"
	"kvd/internal/state/member"
	"kvd/internal/transport/localhost"
)

// destination bundles a target with everything needed to write to it. Each component of a session
// has its own copy.
type destination struct {
	options Options
	member  Dependencies // zero for a Recorder
	cluster string       // this cluster; once the target is claimed, archive may name one that it has replaced
	archive backup.Archive
	url     string
	name    string // the URL without its query
	metrics targetMetrics
	log     *slog.Logger

	ownerBootstrapped time.Time // as in the identity of the claimed target
}

func newDestination(url, cluster string, o Options, m *metrics, log *slog.Logger) (destination, error) {
	at, err := target.Parse(url)
	if err != nil {
		return destination{}, err
	}
	o.Repairs = cmp.Or(o.Repairs, new(RepairLimiter))
	name := target.DisplayURL(url)
	return destination{
		options: o, cluster: cluster, archive: backup.Archive{Target: at, Cluster: cluster, Keys: o.Keys}, url: url, name: name,
		metrics: m.of(name), log: log,
	}, nil
}

// newHeader returns a header with the fields that all kinds of object share.
func (d *destination) newHeader(obj backup.Object, term uint64) backup.Header {
	h := backup.Header{Cluster: d.archive.Cluster, Bootstrapped: d.ownerBootstrapped, Name: obj.Name(), Term: term, Run: d.options.Run}
	if d.cluster != h.Cluster {
		h.Successor = d.cluster
	}
	return h
}

// create uploads an object whose content is in memory.
func (d *destination) create(ctx context.Context, name string, content []byte) error {
	return d.archive.Create(ctx, name, bytes.NewReader(content), int64(len(content)))
}

// errForeignTarget indicates that a target holds the backup of another cluster.
var errForeignTarget = errors.New("the target belongs to another cluster")

// foreignTargetError matches errForeignTarget. Its message names the owner and a remedy.
type foreignTargetError struct{ error }

func (foreignTargetError) Is(other error) bool { return other == errForeignTarget }

// claim returns the target's identity, or an error unless it names this cluster or one that this cluster has
// replaced. It claims an unused target.
func (d *destination) claim(ctx context.Context) (backup.Identity, error) {
	hostID := ""
	if d.member.Replica != nil {
		hostID = hostIDOf(d.member.Replica.View().Members.Members())
	}
	id, err := d.owner(ctx, hostID)
	if err != nil {
		return id, err
	}
	return id, d.checkOwner(id, hostID)
}

// confirmClaim is like claim, but requires the identity that the headers name. Each snapshot upload calls it, because
// a lifecycle rule may have removed the identity.
func (d *destination) confirmClaim(ctx context.Context) error {
	owner, err := d.claim(ctx)
	if err == nil && owner.Cluster != d.archive.Cluster {
		return errForeignTarget // The next session adopts the new identity.
	}
	return err
}

// checkEncryption returns an error if this writer has no key, but the newest object at the target is encrypted.
func (d *destination) checkEncryption(ctx context.Context) error {
	if len(d.archive.Keys) > 0 {
		return nil
	}
	newest, err := backup.PeekNewest(ctx, d.archive, nil)
	if err == nil && newest.Encryption != nil {
		return fmt.Errorf("the backup in %s is encrypted with key %s, but backup-key-file is not set here; "+
			"set it and restart, or use another target for an unencrypted backup", d.name, newest.Encryption.Key)
	}
	return err
}

// succeeds reports whether this cluster has replaced another one.
func (d *destination) succeeds(cluster string) bool {
	id, err := member.ParseID(cluster)
	return err == nil && d.member.Replica != nil && d.member.Replica.View().Members.Succeeds(member.ClusterID(id))
}

// bootstrapTime returns when this cluster began without data, or the zero time if that is unknown.
func (d *destination) bootstrapTime() time.Time {
	if d.member.Replica == nil {
		return time.Time{}
	}
	return d.member.Replica.View().Members.BootstrapTime()
}

// isFromOtherBootstrap reports whether an identity with this cluster's ID belongs to another bootstrap, as after a loss of all data.
//
// A missing bootstrap time proves nothing, because a member of a healthy cluster can lack it (see DESIGN.md). Without
// a time in the identity, only the order of the claim and the bootstrap is left, which depends on the clocks.
func (d *destination) isFromOtherBootstrap(id backup.Identity) bool {
	own := d.bootstrapTime()
	switch {
	case id.Cluster != d.cluster, own.IsZero():
		return false
	case id.Bootstrapped.IsZero():
		return id.Created.Before(own)
	}
	return !id.Bootstrapped.Equal(own)
}

// checkOwner returns an error unless this cluster may write to a target. hostID is the result of hostIDOf.
func (d *destination) checkOwner(id backup.Identity, hostID string) error {
	switch {
	case id.Cluster != d.cluster && !d.succeeds(id.Cluster):
		return foreignTargetError{fmt.Errorf("%s holds the backups of cluster %s, but this is cluster %s, which has not replaced it; "+
			"a new cluster or a copy needs its own prefix: "+
			"set backup to another location, such as %s, and restart the members one at a time",
			d.name, id.Cluster, d.cluster, target.SiblingURL(d.url))}
	case d.isFromOtherBootstrap(id):
		return foreignTargetError{fmt.Errorf("%s holds a backup that this cluster has not written, "+
			"because this cluster was bootstrapped at %s, and that backup belongs to another bootstrap; "+
			"if that backup has the data that you need, stop all members and run \"kvd cluster recover --from\" with that target; "+
			"to keep this cluster, move the old backup away, including "+backup.IdentityName+", "+
			"or set backup to another location, such as %s, and restart the members one at a time",
			d.name, d.bootstrapTime().Format(time.RFC3339), target.SiblingURL(d.url))}
	case hostID != "" && id.HostID != "" && id.HostID != hostID: // On localhost, a successor cannot be told from a copy.
		return foreignTargetError{fmt.Errorf("%s holds the backups of another machine's cluster (%s), "+
			"which has a single member on localhost like this one; "+
			"every cluster needs its own prefix, even if a new machine has taken over the disk: "+
			"set backup to another location, such as %s, and restart the member",
			d.name, id.Cluster, target.SiblingURL(d.url))}
	}
	return nil
}

// owner returns the target's identity, and creates one if the target is unused. The identity is the
// oldest object, so lifecycle rules remove or archive it first. If the identity is missing or
// archived, the remaining objects determine the owner.
func (d *destination) owner(ctx context.Context, hostID string) (backup.Identity, error) {
	id, err := backup.ReadIdentity(ctx, d.archive)
	archived := errors.Is(err, target.ErrArchived)
	if !archived && !errors.Is(err, target.ErrNotFound) {
		return id, err
	}
	newest, err := backup.PeekNewest(ctx, d.archive, d.archive.Keys)
	id = backup.Identity{
		Format: backup.FormatVersion, Cluster: d.archive.Cluster, Bootstrapped: d.bootstrapTime(),
		Created: time.Now().UTC().Truncate(time.Second),
	}
	if last, isUsed := backup.ParseName(newest.Name); isUsed {
		id.Cluster, id.Bootstrapped, id.Created = newest.Cluster, newest.Bootstrapped, last.Time.UTC().Truncate(time.Second)
	}
	if id.Cluster == d.cluster {
		id.HostID = hostID
	}
	if err != nil || archived || d.checkOwner(id, hostID) != nil {
		return id, err
	}
	text, err := json.Marshal(id)
	if err != nil {
		return id, err
	}
	if err := d.create(ctx, backup.IdentityName, append(text, '\n')); err != nil && !errors.Is(err, target.ErrExists) {
		return id, fmt.Errorf("write %s: %w", backup.IdentityName, err)
	}
	return backup.ReadIdentity(ctx, d.archive) // another cluster may have claimed the target first
}

// hostIDOf returns an identifier of this host if the cluster's only member is on localhost. Cluster
// IDs derive from peer addresses, so all such clusters have the same ID. It returns "" for any
// other cluster, and on a host without a machine ID, such as most containers.
func hostIDOf(all []member.Member) string {
	if len(all) != 1 {
		return ""
	}
	for _, text := range all[0].PeerURLs {
		u, err := url.Parse(text)
		if err != nil || !localhost.IsLoopback(u.Hostname()) {
			return ""
		}
	}
	id, err := bounded.ReadFile("/etc/machine-id")
	if id = bytes.TrimSpace(id); err != nil || len(id) == 0 {
		return ""
	}
	sum := sha256.Sum256(append([]byte("kvd backup "), id...)) // hashed, because the machine ID is confidential
	return hex.EncodeToString(sum[:8])
}
