package backup

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/internal/backup/target"
)

// errForeignTarget says that a target has the backup of another cluster.
var errForeignTarget = errors.New("the target is another cluster's")

// foreignTargetError is errTaken in words that say whose it is, and what to do.
type foreignTargetError struct{ error }

func (foreignTargetError) Is(other error) bool { return other == errForeignTarget }

// claim makes sure that the target is for this cluster.
func (s *stream) claim(ctx context.Context) error {
	machine := ""
	if s.member.Replica != nil {
		machine = hostIDOf(s.member.Replica.View().Members.Members())
	}
	return s.claimFor(ctx, machine)
}

// claimFor is claim for a cluster that has a machine for itself, or "".
func (s *stream) claimFor(ctx context.Context, machine string) error {
	id, err := s.owner(ctx, machine)
	switch {
	case err != nil:
		return err
	case id.Cluster != s.at.cluster:
		return foreignTargetError{fmt.Errorf("%s has the backups of cluster %s, and this is cluster %s: give each cluster a prefix of its own, also one that was restored from there: set backup to another place, like %s, and start the members again one by one",
			s.name, id.Cluster, s.at.cluster, target.Beside(s.url))}
	case machine != "" && id.HostID != "" && id.HostID != machine:
		return foreignTargetError{fmt.Errorf("%s has the backups of another machine's cluster, which has the same ID as this one, %s, as both have a member at localhost alone: give each a prefix of its own, also where a new machine has taken over the disk: set backup to another place, like %s, and start the member again",
			s.name, id.Cluster, target.Beside(s.url))}
	}
	return nil
}

// owner returns whose target it is; one that is nobody's becomes this cluster's. The object that says
// so is the oldest, and the first that a rule of the bucket removes or archives: then the parts tell.
func (s *stream) owner(ctx context.Context, machine string) (identity, error) {
	id, err := identityAt(ctx, s.at)
	archived := errors.Is(err, target.ErrArchived)
	if !archived && !errors.Is(err, target.ErrNotFound) {
		return id, err
	}
	id = identity{Format: format, HostID: machine, Created: time.Now().UTC().Truncate(time.Second)}
	if id.Cluster, err = s.ownerByParts(ctx); err != nil || archived || id.Cluster != s.at.cluster {
		return id, err
	}
	text, err := json.Marshal(id)
	if err != nil {
		return id, err
	}
	text = append(text, '\n')
	if err := s.at.Create(ctx, identityName, bytes.NewReader(text), int64(len(text))); err != nil && !errors.Is(err, target.ErrExists) {
		return id, fmt.Errorf("write %s: %w", identityName, err)
	}
	return identityAt(ctx, s.at) // another cluster may have been faster
}

// ownerByParts returns the cluster that has written the newest generation; this one if nothing says otherwise.
func (s *stream) ownerByParts(ctx context.Context) (string, error) {
	all, err := generationsAt(ctx, s.at)
	if err != nil || len(all) == 0 {
		return s.at.cluster, err
	}
	g, anybody := &all[0], s.at
	if err := g.list(ctx, s.at); err != nil {
		return "", err
	}
	anybody.cluster = ""
	_, h, ok, err := anybody.newestAuthentic(ctx, slices.Concat(g.Snapshots, g.Logs))
	if !ok {
		return s.at.cluster, err
	}
	return h.Cluster, err
}
