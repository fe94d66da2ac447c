package takeover

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"kvd/internal/cluster/survey"
	"kvd/internal/provision/remote"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
)

// errDiverged means that two members have different data at the same revision.
var errDiverged = errors.New("the members' data differs")

// checkHealth returns an error for each reason not to stop the local member now. It requires all
// members to be healthy, not only a quorum, because a takeover is never urgent.
func (cc *clusterClient) checkHealth(ctx context.Context) error {
	if _, err := cc.refresh(ctx); err != nil {
		return err
	}
	var problems []error
	cc.states = nil
	for _, m := range cc.members {
		asked, err := cc.ask(ctx, m)
		cc.states = append(cc.states, asked)
		if err != nil {
			problems = append(problems, fmt.Errorf("member %s is not healthy; start it, or remove it from the cluster (%w)",
				labelOf(m), err))
		}
	}
	request, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	c, err := cc.surveyor().Confirm(request, cc.members)
	if err != nil {
		problems = append(problems, fmt.Errorf("the cluster does not commit requests: %w", err))
	}
	if c.Alarms > 0 {
		problems = append(problems, fmt.Errorf(`the alarm %s is active; remove its cause, and clear it with "alarm disarm"`, c.FirstAlarm))
	}
	if v := c.Vacancy(); v.Phase == survey.Open {
		problems = append(problems, fmt.Errorf("the cluster is waiting for %s", v))
	}
	return errors.Join(problems...)
}

func (cc *clusterClient) surveyor() remote.Surveyor {
	return remote.Surveyor{Cluster: cc.id, API: cc.client, Peers: cc.peers}
}

// checkServes returns an error unless a member completes a linearizable read.
func (cc *clusterClient) checkServes(ctx context.Context, m member.Member) error {
	_, err := cc.ask(ctx, m)
	return err
}

// ask is like checkServes, but also returns the member's state.
func (cc *clusterClient) ask(ctx context.Context, m member.Member) (asked survey.Member, err error) {
	err = firstSuccess(ctx, m.PeerURLs, func(ctx context.Context, url string) error {
		asked = cc.surveyor().Ask(ctx, member.Member{ID: m.ID, PeerURLs: []string{url}})
		if asked.IsUp() && !asked.Ready {
			return errors.New("it " + asked.RestartState.Unavailable)
		}
		return asked.Err
	})
	asked.Member = m
	return asked, err
}

// ownHash returns the local member's hash at its current revision.
func (cc *clusterClient) ownHash(ctx context.Context) (member.Hash, error) {
	at := cc.position()
	if at < 0 {
		return member.Hash{}, fmt.Errorf("member %s has been removed from the cluster", cc.self)
	}
	return cc.peers.HashKV(ctx, cc.members[at].PeerURLs, cc.id, 0)
}

// compareData compares the local member's data with each other member's. The error wraps errDiverged
// if any differs. If a compaction or a lagging member prevents a comparison, compareData retries
// it.
func (cc *clusterClient) compareData(ctx context.Context) error {
	var own member.Hash
	var problems []error
	for _, m := range cc.members {
		if m.ID == cc.self {
			continue
		}
		var diverged error
		err := retryFor(ctx, 2*requestTimeout, func() (err error) {
			if own.At == 0 {
				own, err = cc.ownHash(ctx)
			}
			if err == nil {
				err = cc.compareWith(ctx, m, own)
			}
			if errors.Is(err, errDiverged) {
				diverged = err
				return nil
			}
			if err != nil {
				own = member.Hash{}
			}
			return err
		})
		if err := cmp.Or(diverged, err); err != nil {
			problems = append(problems, fmt.Errorf("compare the data with member %s: %w", labelOf(m), err))
		}
	}
	return errors.Join(problems...)
}

// compareWith compares a member's data with a hash.
func (cc *clusterClient) compareWith(ctx context.Context, m member.Member, want member.Hash) error {
	if err := cc.checkServes(ctx, m); err != nil { // Afterward, the member has applied want.At.
		return err
	}
	got, err := cc.peers.HashKV(ctx, m.PeerURLs, cc.id, want.Request())
	switch {
	case errors.Is(err, mvcc.ErrCompacted):
		return errCompacted
	case err != nil:
		return err
	case !got.Comparable(want):
		return errCompacted
	case got.Hash != want.Hash:
		return fmt.Errorf("%w at revision %d (hashes %d and %d); see \"Diverged member\" in the disaster recovery guide",
			errDiverged, want.At, want.Hash, got.Hash)
	}
	return nil
}

// errCompacted means that two hashes cover different revisions.
var errCompacted = errors.New("the members were compacted at different revisions")

func labelOf(m member.Member) string { return cmp.Or(m.Name, m.ID.String()) }
