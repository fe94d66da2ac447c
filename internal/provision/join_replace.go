package provision

import (
	"context"
	"errors"
	"path/filepath"
	"strings"

	"kvd/internal/base/clock"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/autorejoin"
	"kvd/internal/cluster/hoststate"
	"kvd/internal/pki"
)

// exitedUnusable is the reason for replacing a member that the service has given up on.
const exitedUnusable = "the member found its data corrupt or diverged"

// replacement is the part of a join that clears the way for a new member. It sets aside local data
// that the cluster cannot use, and has the cluster remove a dead member with this host's name.
type replacement struct {
	*pki.Preview
	reason string // why the local data is set aside; empty if there is none
	key    []byte // the private key to keep, because it has already used the token; nil for a new key
}

func (j *join) showReplacement() {
	r := j.replacement
	if hoststate.Of(j.facts.host) == hoststate.Unknown {
		j.Printf("Warning: %s.", j.describeUnknown())
	}
	j.Printf("To join this host as a new member, this command will:")
	if r.reason != "" {
		j.supervisor.announce("  - stop the service %s and its socket units", j.service.unit)
		j.Printf("  - move the member's data and certificates aside to %s…, because %s",
			filepath.Join(j.data.path, bootstrap.AsidePrefix), r.reason)
	}
	if r.Replaces != 0 {
		j.Printf("  - remove the old member %s (%s at %s) from the cluster", r.Replaces, j.options.Name, strings.Join(r.ReplacesAt, ", "))
	}
	j.Printf("  - add this host, which fetches the data from the other members")
}

// clearData stops the member and sets its data aside, if the replacement requires that.
func (j *join) clearData(ctx context.Context) error {
	if j.replacement == nil || j.replacement.reason == "" {
		return nil
	}
	if err := j.supervisor.stop(ctx); err != nil {
		return err
	}
	if err := j.setAside(j.data.certificates()...); err != nil || j.replacement.key == nil {
		return err
	}
	return j.data.writeTLS(pki.KeyFile, j.replacement.key)
}

// needsReplacement reports whether the member has found that it must be replaced. It has then exited, or, with
// auto-rejoin, waits for its replacement.
func (j *join) needsReplacement(ctx context.Context) bool {
	if j.config.Healing.AutoRejoin && autorejoin.HasRejectedData(j.data.path) {
		return true
	}
	return j.supervisor.needsReplacement(ctx)
}

// awaitServing waits until the member serves a linearizable read. It fails when the member has given up.
func (j *join) awaitServing(ctx context.Context) error {
	for !j.needsReplacement(ctx) {
		if _, _, err := j.member.members(ctx); err == nil || clock.Sleep(ctx, joinPollInterval) != nil {
			return err
		}
	}
	return errors.New(exitedUnusable)
}
