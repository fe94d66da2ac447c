package provision

import (
	"context"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/pki"
	"kvd/internal/state/member"
)

// Scripts match these lines, so they must not change.
const (
	alreadySetUp = "This host is already set up, so there is nothing to change."
	dryRunEnded  = "Nothing was changed (--dry-run)."
)

// steps lists what a command has left to do on this host, as phrases for the administrator. It is
// empty if the host is already set up.
type steps []string

func (s *steps) add(needed bool, step string) {
	if needed {
		*s = append(*s, step)
	}
}

// showDryRun prints the planned settings and the remaining steps.
func (s setup) showDryRun(remaining steps) {
	s.showChanges()
	s.reportIfSetUp(remaining)
	if len(remaining) > 0 {
		s.Printf("This command would:")
	}
	for _, step := range remaining {
		s.Printf("  - %s", step)
	}
	s.Printf(dryRunEnded)
}

func (s setup) reportIfSetUp(remaining steps) {
	if len(remaining) == 0 {
		s.Printf(alreadySetUp)
	}
}

// hasCertificates reports whether the host has valid certificates for its address.
func (s setup) hasCertificates() bool {
	if !s.usesBuiltinCA() {
		return true
	}
	if !s.data.hasKey() {
		return false
	}
	present, err := s.data.host().Read()
	return err == nil && !present.Expired(time.Now()) && s.data.certifies(s.options.Address)
}

// startSteps returns the steps that write the settings and start the member.
func (s setup) startSteps(ctx context.Context) (remaining steps) {
	remaining.add(s.config.hasChanges(), "write the settings")
	return append(remaining, s.supervisor.startSteps(ctx, s)...)
}

func (c creation) remainingSteps(ctx context.Context) (remaining steps) {
	o := c.options
	remaining.add(!c.data.has(pki.KeysFile), "create the cluster's CA")
	remaining.add(!c.hasCertificates(), "issue this member's certificates")
	remaining = append(remaining, c.startSteps(ctx)...)
	hasAuth, isSigned := false, false
	if c.member.isRunning() {
		// A step that cannot be ruled out is listed, so errors are ignored.
		_, self, _ := c.member.members(ctx, clientv3.WithSerializable())
		remaining.add(!member.SameURLs(self.GetPeerURLs(), []string{o.peerURL()}), "set this member's peer URL to "+o.peerURL())
		hasAuth, _ = c.member.authEnabled(ctx)
		isSigned = o.parentCA != nil && c.parentCAMember(ctx).IsSigned()
	}
	remaining.add(!hasAuth && !c.config.moved(), "enable authentication")
	remaining.add(o.parentCA != nil && !isSigned, "have the parent CA sign the cluster's CA")
	return remaining
}

func (j *join) remainingSteps(ctx context.Context) (remaining steps) {
	isNew := !j.hasData()
	hasCertificates := j.hasCertificates() && (!j.usesBuiltinCA() || j.request.matchesTrustedCA())
	remaining.add(isNew, "add this host to the cluster, and adopt the settings that the cluster shares")
	remaining.add(!hasCertificates || isNew && j.usesBuiltinCA(), "obtain certificates from the cluster")
	remaining = append(remaining, j.startSteps(ctx)...)
	if len(remaining) > 0 || j.config.Healing.Spare && j.member.learnerStatus(ctx).spare {
		return remaining
	}
	_, self, _ := j.member.members(ctx, clientv3.WithSerializable()) // On error, self is nil.
	remaining.add(self == nil || self.IsLearner || j.unlisted, "wait until the member votes in the token's cluster")
	return remaining
}

// dryRun checks the token, as far as the join would need it, and shows the plan.
func (j *join) dryRun(ctx context.Context) error {
	if j.replacement != nil { // The cluster has checked the token for the plan.
		j.showReplacement()
		j.showChanges()
		j.Printf(dryRunEnded)
		return nil
	}
	err := j.request.check(ctx, j.reset == nil)
	if err != nil && !j.isCompleteDespite(ctx, err) {
		return err
	}
	if j.reset != nil {
		j.showReset()
	}
	j.showDryRun(j.remainingSteps(ctx))
	return nil
}

// remainingSteps returns the steps of a migration. The member serves endpoint once it has restarted.
// needsCertificates reports whether the host lacks certificates from the new CA.
func (m *migration) remainingSteps(ctx context.Context, endpoint string, needsCertificates bool) (remaining steps) {
	needsRestart := !m.member.hasEndpoint(ctx, endpoint)
	remaining.add(needsRestart && endpoint == caEndpoint, "create the cluster's CA")
	remaining.add(needsRestart || needsCertificates, "install certificates from the built-in CA")
	remaining.add(m.config.hasChanges(), "write the settings")
	remaining.add(needsRestart, m.wording.restartStep)
	return remaining
}
