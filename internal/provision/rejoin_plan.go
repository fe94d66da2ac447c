package provision

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"

	"kvd/internal/bootstrap"
	"kvd/internal/cluster/hoststate"
	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/state/member"
	"kvd/internal/transport/localhost"
)

// errHealthy rejects the replacement of a running member that shows no damage.
var errHealthy = errors.New("nothing was changed: the member on this host is running and has no CORRUPT alarm; " +
	"to replace its data anyway, stop it first")

// unlinkedRemedy gives the choices for data to which a cluster shows no link.
const unlinkedRemedy = "to keep the data, stop that cluster, start the old members (without quorum, run 'kvd cluster recover' on one), " +
	"and rejoin the other hosts to them\n" +
	"to give it up, run this command without --yes"

// rejoinFacts is what a rejoin has observed, in addition to the local member.
type rejoinFacts struct {
	cluster   survey.Cluster
	earlier   *bootstrap.Rejoin // the rejoin file of an earlier run; nil if none
	past      clusterPast       // zero if the host has no data, or is clearly a member
	leaveErr  error             // why the local member must stay in the cluster of its data
	update    *member.Member    // see planUpdate
	updateErr error
}

// rejoinPlan lists the changes that remain to be made.
type rejoinPlan struct {
	self    identity       // without the stored identity if the data is foreign
	foreign bool           // the local data belongs to another cluster
	update  *member.Member // the cluster's only member, with the peer URLs that it needs; nil if none
	old     *member.Member // the member to remove; nil if it is already gone
	added   *member.Member // the member that an earlier run added; nil if none
	promote bool           // promote the learner once it has caught up
	request replace.Request
	cluster member.ClusterID
	state   hoststate.State
	votes   bool // the new member is to be a voter, at once or by promotion
}

// covers reports whether the approval of p holds for current. Someone else may have removed the old member meanwhile.
func (p rejoinPlan) covers(current rejoinPlan) bool {
	isSameData := p.self.ID == current.self.ID && p.self.Cluster == current.self.Cluster
	removesNoOther := current.old == nil || current.request.Old == p.request.Old
	hasLostLink := current.state == hoststate.Unknown && p.state != hoststate.Unknown
	return p.cluster == current.cluster && isSameData && removesNoOther && !hasLostLink && p.votes == current.votes
}

// state returns what this host is to the cluster.
func (r *rejoin) state(f rejoinFacts) hoststate.State {
	report := member.Report{Members: f.cluster.Members.Membership()}
	_, isListed := report.Member(r.self.ID)
	host := hoststate.Facts{HasPast: r.self.ID != 0, Listing: hoststate.ListedIf(isListed), Identity: hoststate.Same}
	switch {
	case r.isForeign(f.cluster.ID, report.Members):
		host.Identity = hoststate.Different
		host.SharesHost = slices.ContainsFunc(report.Members, r.knows)
		// If only this host was restored, the original cluster still has a place for it.
		here, _ := report.At(r.self.PeerURLs)
		hasRunHere := here.HasRun() || f.cluster.Vacancy().Awaits(r.self.Name)
		host.Continues = f.past.mayBeRestored(r.old.Revision) || hasRunHere
	case r.isForgotten(f):
		host.Identity = hoststate.Different
		host.SharesHost = true
		host.Continues = f.past.mayBeRestored(r.old.Revision)
	}
	return hoststate.Of(host)
}

// isForgotten reports whether the local member has run, but not in this cluster. A static configuration
// yields the same IDs at every bootstrap, so equal IDs do not rule that out.
func (r *rejoin) isForgotten(f rejoinFacts) bool {
	stored, _ := member.Report{Members: r.old.Members}.Member(r.self.ID)
	_, isListed := f.cluster.Members.Find(r.self.ID)
	awaitsFirstStart := f.cluster.Members.Any(func(m survey.Member) bool {
		isOwn := m.ID == r.self.ID || r.self.isAt(&m.Member)
		return isOwn && m.Started() && !m.HasRun() // Only an initial member has a name before it has run.
	})
	wasNeverAdded := !isListed && f.past.hasRemovedNone
	return stored.HasRun() && (awaitsFirstStart || wasNeverAdded)
}

// knows reports whether the local data or initial-cluster has m's name or address.
func (r *rejoin) knows(m member.Member) bool {
	return slices.ContainsFunc(slices.Concat(r.old.Members, r.initial), func(k member.Member) bool {
		hasSameName := m.Started() && k.Name == m.Name
		hasSameAddress := member.SameURLs(k.PeerURLs, m.PeerURLs) && !isLoopback(m.PeerURLs)
		return hasSameName || hasSameAddress
	})
}

// plan finds the member in the survey and decides which changes are needed. It is a pure function.
func (r *rejoin) plan(f rejoinFacts) (rejoinPlan, error) {
	c := f.cluster
	all := c.Members.Membership()
	p := rejoinPlan{self: r.self, cluster: c.ID, state: r.state(f), foreign: r.isForeign(c.ID, all), update: f.update}
	if p.foreign {
		if err := r.checkMayGiveUp(p.state, c); err != nil {
			return p, err
		}
		p.self.ID = 0
		p.self.Recorded = nil
	} else if p.state == hoststate.Unknown && r.options.Yes {
		return p, fmt.Errorf("nothing was changed: the cluster on %s has the same ID as the data on this host, "+
			"but member %s has never run in it, so it was probably bootstrapped again\n%s", c.Members.Labels(), r.self.ID, unlinkedRemedy)
	}
	if err := p.findSelf(all); err != nil {
		return p, err
	}
	if f.leaveErr != nil {
		return p, f.leaveErr
	}
	p.votes = r.voteClaim(f, p).holds()
	p.request = r.newRequest(c, p)
	p.promote = p.request.New.Learner && p.votes
	_, obstacle := replace.Plan(c, p.request)
	isAlarmed := slices.Contains(c.Corrupt, p.self.ID) || slices.Contains(c.Corrupt, 0)
	isHealthy := p.request.Stop == replace.AfterRemoval && r.serving && !isAlarmed
	isUnsafe := obstacle != nil && obstacle.Cause == replace.Unsafe
	switch {
	case isHealthy && !isUnsafe:
		return p, errHealthy
	case obstacle != nil:
		return p, fmt.Errorf("nothing was changed: %w", obstacle)
	}
	return p, f.updateErr
}

// newRequest returns the request that replaces p.old.
func (r *rejoin) newRequest(c survey.Cluster, p rejoinPlan) replace.Request {
	request := replace.Request{TieBreaker: r.tieBreaker, MaxLearners: r.maxLearners}
	known := p.self.Recorded
	if p.old != nil {
		old, _ := c.Members.Find(p.old.ID)
		request.Old = old.ID
		ownsData := old.ID == p.self.ID
		if r.running && ownsData && !old.IsUp() { // If it has responded, it runs on another host.
			request.Stop = replace.AfterRemoval
		}
		// Reuse the old member's URLs, unless it was found by its name alone. Its URLs are then those
		// of a former address of this host.
		if len(old.PeerURLs) > 0 && (ownsData || p.self.isAt(p.old)) {
			known = old.PeerURLs
		}
	}
	others := c.Members.Without(request.Old)
	if r.autopilot {
		spares, note := others.ExemptSpares()
		request.MaxLearners = r.maxLearners + spares
		request.LimitNote = note
	}
	if p.added != nil {
		request.New = *p.added
		return request
	}
	// A new voter counts toward quorum before it has started.
	keepsQuorum := append(others, survey.Member{}).FormQuorum(survey.Member.IsUp)
	mayAddVoter := r.options.Voter && p.votes && keepsQuorum
	request.New = member.Member{PeerURLs: p.self.reachedAt(known), Learner: !mayAddVoter}
	return request
}

func (r *rejoin) voteClaim(f rejoinFacts, p rejoinPlan) voteClaim {
	c := f.cluster
	wasToVote := f.earlier != nil && f.earlier.Promote
	addedEarlier := func(m *member.Member) bool { return f.earlier != nil && m != nil && m.ID == f.earlier.Member }
	claim := voteClaim{
		isAwaited: r.options.Voter || c.Vacancy().Awaits(r.self.Name) || wasToVote, wasDeclined: addedEarlier(p.added),
		isSpare: r.spare, self: r.self.ID, stored: r.old.Members, current: c.Members.Membership(),
	}
	if p.old != nil {
		old, _ := c.Members.Find(p.old.ID)
		claim.replaces = true
		claim.replacesVoter = c.WantsVote(old) || (wasToVote && addedEarlier(p.old))
	}
	return claim
}

// isForeign reports whether the local data belongs to another cluster than the given one. Hosts that
// were each bootstrapped alone with the default settings have the same IDs, so only the name and the
// address tell them apart.
func (r *rejoin) isForeign(id member.ClusterID, all []member.Member) bool {
	if r.self.Cluster != 0 && r.self.Cluster != id {
		return true
	}
	return len(r.old.Members) == 1 && slices.ContainsFunc(all, func(m member.Member) bool {
		return m.ID == r.self.ID && m.Name != r.self.Name && !member.SameURLs(m.PeerURLs, r.self.PeerURLs)
	})
}

// checkMayGiveUp returns an error unless this host may give up its data for another cluster. If the
// local data is a single-member cluster, the user decides that by naming the other cluster with
// --endpoints. Finding it through initial-cluster is not enough, because this may be the host that
// was just restored.
func (r *rejoin) checkMayGiveUp(state hoststate.State, c survey.Cluster) error {
	found := fmt.Sprintf("nothing was changed: the data on this host belongs to cluster %s, but cluster %s runs on %s",
		r.self.Cluster, c.ID, c.Members)
	switch {
	case state == hoststate.Foreign:
		return fmt.Errorf("%s, which this host does not know; specify other endpoints with --endpoints, or, "+
			"to join that cluster, add its members to initial-cluster", found)
	case len(r.options.Endpoints) == 0 && len(r.old.Members) == 1:
		return fmt.Errorf("%s; to give up this host's data and join that cluster, name one of its client URLs with --endpoints", found)
	case state == hoststate.Unknown && r.options.Yes && len(r.old.Members) > 1:
		return fmt.Errorf("%s, and may have been bootstrapped empty\n%s", found, unlinkedRemedy)
	}
	return nil
}

// findSelf finds this host's old member, and the member that an earlier run added.
func (p *rejoinPlan) findSelf(all []member.Member) error {
	listed := slices.ContainsFunc(all, func(m member.Member) bool { return m.ID == p.self.ID })
	for i := range all {
		m := &all[i]
		here := p.self.isAt(m)
		switch {
		case m.ID == p.self.ID:
			p.old = m
		case !m.Started() && (here || m.ID == p.self.NewID):
			p.added = m
		case here && !listed:
			p.old = m // The local data does not identify the member, so the peer URL does.
		case here:
			return fmt.Errorf("the member at %s is %s (%s), but the local data belongs to member %s; is it the right data directory?",
				strings.Join(m.PeerURLs, ", "), m.Name, m.ID, p.self.ID)
		}
	}
	if p.old == nil && p.self.ID == 0 && !p.foreign && len(all) > 1 {
		p.old = onlyNamed(all, p.self.Name) // The host has lost both its data and its address.
	}
	return nil
}

// onlyNamed returns the member with the given name, or nil unless there is exactly one.
func onlyNamed(all []member.Member, name string) *member.Member {
	named := func(m member.Member) bool { return m.Started() && m.Name == name }
	at := slices.IndexFunc(all, named)
	if at < 0 || slices.ContainsFunc(all[at+1:], named) {
		return nil
	}
	return &all[at]
}

// planUpdate returns the cluster's only member with new peer URLs if it is registered at localhost,
// where this host cannot reach it. It returns nil otherwise.
func (r *rejoin) planUpdate(ctx context.Context, all []member.Member) (*member.Member, error) {
	if len(all) != 1 || !isLoopback(all[0].PeerURLs) || isLoopback(r.self.PeerURLs) {
		return nil, nil
	}
	m := all[0]
	var candidates [][]string
	for _, seed := range r.initial {
		if seed.Name == m.Name {
			candidates = append(candidates, seed.PeerURLs)
		}
	}
	if own, err := url.Parse(r.self.PeerURLs[0]); err == nil {
		for _, host := range endpointHosts(r.options.Endpoints) {
			candidates = append(candidates, []string{own.Scheme + "://" + net.JoinHostPort(host, own.Port())})
		}
	}
	for _, urls := range candidates {
		if !isLoopback(urls) && r.cluster.listens(ctx, urls) {
			m.PeerURLs = urls
			return &m, nil
		}
	}
	return nil, fmt.Errorf("nothing was changed: the cluster's only member, %s, does not accept peer connections from other hosts; "+
		"set listen-peer-urls and initial-advertise-peer-urls on its host, restart it, and run this command again", survey.MembersOf(all))
}

// printPlan prints the steps of the plan.
func (r *rejoin) printPlan(p rejoinPlan) {
	r.Printf("Plan for member %q at %s, with data in %s:", r.self.Name, strings.Join(r.self.PeerURLs, ", "), r.dataDir)
	if p.foreign {
		r.Printf("  - leave the cluster that this data belongs to; keys that only that cluster has are not copied")
	}
	if p.state == hoststate.Unknown {
		r.Printf("  - join cluster %s, which shows no link to this data; this host may have the last copy", p.cluster)
	}
	if p.update != nil {
		r.Printf("  - change the peer URL of %s from localhost to %s", p.update.Name, strings.Join(p.update.PeerURLs, ", "))
	}
	if p.old != nil {
		r.Printf("  - remove member %s from the cluster", p.old.ID)
	} else {
		r.Printf("  - the old member is no longer in the cluster")
	}
	r.supervisor.announce("  - stop the service and its socket units")
	switch {
	case p.added != nil:
		r.Printf("  - it has already been added again, as member %s", p.added.ID)
	case p.promote && r.options.Voter:
		r.Printf("  - add it again, as a learner despite --voter, because the cluster would have no quorum until a new voter has started")
	case p.promote:
		r.Printf("  - add it again, as a learner")
	case p.request.New.Learner:
		r.Printf("  - add it again, as a learner that is not promoted")
	default:
		r.Printf("  - add it again, as a voter")
	}
	for _, path := range r.old.Paths {
		if r.options.Delete {
			r.Printf("  - delete %s", path)
		} else {
			r.Printf("  - move %s aside to %s", path, r.old.Aside(path, bootstrap.AsideMark+"…"))
		}
	}
	r.Printf("  - write a rejoin file, so that the next start fetches the data from the other members")
	r.supervisor.announce("  - enable and start the service, and wait until the member has caught up")
}

// isLoopback reports whether the list is not empty and contains only loopback URLs, which other
// hosts cannot reach.
func isLoopback(urls []string) bool {
	return len(urls) > 0 && !slices.ContainsFunc(urls, func(text string) bool {
		u, err := url.Parse(text)
		return err != nil || !localhost.IsLoopback(u.Hostname())
	})
}

// endpointHosts returns the hosts of client endpoints, which may lack a scheme.
func endpointHosts(endpoints []string) (hosts []string) {
	for _, e := range endpoints {
		if _, address, found := strings.Cut(e, "://"); found {
			e = address
		}
		if host, _, err := net.SplitHostPort(strings.TrimSuffix(e, "/")); err == nil {
			hosts = append(hosts, host)
		}
	}
	return hosts
}
