package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/internal/authority"
	"kvd/internal/bootstrap"
)

// What scripts may wait for.
const (
	isMember     = "This host is a member of the cluster, and votes."
	startByHand  = "Start the member now, and run this command once more."
	safeToRepeat = "it is safe to run the command again"
)

// joining is one run of "kvd cluster join".
type joining struct {
	host    *clusterHost
	token   authority.Token
	peerURL string // of this member, from now on
	// replaced sets aside the cluster that this host has founded by itself; nil: it has not.
	replaced *reset
}

// plan checks that this host can be a member of the token's cluster, and finds out what that takes.
func (j *joining) plan(ctx context.Context, h *clusterHost) []error {
	j.host, j.peerURL = h, h.peerURL()
	trusted, err := h.read(authority.TLSDirectory, authority.MembersCAFile)
	if err != nil {
		return []error{err}
	}
	// A token that cannot be read is a fault already, and says nothing about the host.
	foreign := j.token.Addresses != nil && !j.token.MatchesCA(trusted) && h.options.own == nil
	switch {
	case h.member == 0 && trusted != nil && foreign:
		return append(j.planNew(), fmt.Errorf("%s has the certificates of another cluster: %q sets them aside; or choose another data-dir", h.path, resetCommand(h.options)))
	case h.member == 0:
		return j.planNew()
	case foreign && len(knownMembers(ctx, h)) == 1:
		return j.planReplace(ctx)
	case h.configured():
		return j.planReturn(foreign)
	case h.options.own != nil: // the cluster looks whose data is there
		return j.planNew()
	case trusted != nil && !h.config.Given("listen-peer-urls"): // the settings are lost, as by a purge of the package
		return j.planNew()
	case h.runs():
		return j.planAdoption()
	case trusted != nil && !foreign: // an adoption that was cut short
		return []error{fmt.Errorf("the member in %s has begun to take the cluster's certificates, and does not run: start it, and run this command again", h.path)}
	}
	return []error{fmt.Errorf("%s has the data of a member of another cluster, or of one of this cluster that is to be started first: %q sets it aside; or choose another data-dir", h.path, resetCommand(h.options))}
}

// planNew plans for a host that lacks the settings, or the data. Without its data the member must not found a
// cluster of its own.
func (j *joining) planNew() []error {
	h := j.host
	faults := h.options.checkAddress()
	if moved, unfit := h.planMove(); moved {
		return append(faults, unfit...)
	}
	return append(faults, h.planSettings(h.settings(founded))...)
}

// planReplace plans for a host where kvd has run alone. Only a person may give that cluster up.
func (j *joining) planReplace(ctx context.Context) []error {
	h := j.host
	if !attended(h.tool, h.options) {
		return []error{fmt.Errorf("%s has the data of a member of another cluster, which this host has founded by itself: %q sets it aside; or choose another data-dir", h.path, resetCommand(h.options))}
	}
	var err error
	if j.replaced, err = planReset(ctx, h); err != nil {
		return []error{err}
	}
	h.config, h.member = j.replaced.after, 0
	return j.planNew()
}

// planReturn plans for a member that the commands have set up: they were cut short, or the cluster does
// not believe it any more. Whether it is this cluster's, the cluster says.
func (j *joining) planReturn(foreign bool) []error {
	h := j.host
	if moved, faults := h.planMove(); moved {
		return append(faults, h.options.checkAddress()...)
	}
	lines, differing := h.config.Amend(h.settings(founded))
	adopted := len(lines)+len(differing) > 0
	if (foreign || adopted) && h.options.own == nil && h.runs() && h.has(authority.TLSDirectory, authority.KeyFile) {
		return j.planAdoption()
	}
	j.peerURL = withTLS(h.config.Advertise.Peer)[0]
	return h.planSettings(nil)
}

// planAdoption plans for a member that runs, and takes certificates from the authority of its own cluster.
func (j *joining) planAdoption() (faults []error) {
	j.host.adoption, faults = newAdoption(j.host)
	j.peerURL = j.host.adoption.urls[0]
	return faults
}

// run makes this host a member. The cluster is asked the same question until this member votes, so the
// command may be repeated at any point.
func (j *joining) run(ctx context.Context) error {
	h := j.host
	if h.adoption != nil {
		return h.adoption.join(ctx, j)
	}
	if err := j.agree(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, h.options.wait)
	defer cancel()
	if err := j.makeRoom(ctx); err != nil {
		return err
	}
	guest, made, err := j.newGuest()
	if err != nil {
		return err
	}
	answer, err := j.askFirst(ctx, guest)
	if refused := (*authority.RefusedError)(nil); errors.As(err, &refused) && !h.changes() && j.votes(ctx) {
		return j.conclude(ctx)
	}
	if err != nil {
		return errors.Join(err, j.forgetKey(guest, made, err))
	}
	if err := j.enter(ctx, answer); err != nil {
		return fmt.Errorf("%w\n%s", err, safeToRepeat)
	}
	if h.options.noStart && (h.outdated || !h.runs()) {
		h.say(startByHand)
		return nil
	}
	if _, err := j.ask(ctx, guest, answer, func(a *authority.JoinResponse) bool { return a.Votes }); err != nil {
		return fmt.Errorf("the member has no vote yet: %w\n%s", err, safeToRepeat)
	}
	return j.conclude(ctx)
}

// agree asks where there is something to decide, once the token is known to be good.
func (j *joining) agree(ctx context.Context) error {
	h := j.host
	if j.replaced == nil && (!h.options.ask || !h.changes()) {
		return nil
	}
	if err := j.checkToken(ctx); err != nil {
		return err
	}
	if j.replaced != nil {
		h.say("kvd has run here before, as a cluster of its own. To join another one:")
		j.replaced.show()
	} else {
		h.showChanges()
	}
	return h.askLeave()
}

// makeRoom makes the data directory ready for a member of the token's cluster.
func (j *joining) makeRoom(ctx context.Context) error {
	h := j.host
	if j.replaced != nil {
		if err := j.replaced.run(ctx); err != nil {
			return err
		}
	}
	if h.member != 0 && h.options.own == nil && h.runs() && !h.has(authority.TLSDirectory, authority.KeyFile) {
		// It would answer for the host with the key that is lost.
		if h.options.noStart {
			return fmt.Errorf("%s is lost, and the member runs with it: stop the member, and run this command again", h.tlsFile(authority.KeyFile))
		}
		if err := systemctl(ctx, "stop", h.options.service().unit); err != nil {
			return err
		}
	}
	return h.prepare(ctx, h.options.service())
}

// enter puts into place what the cluster has answered, and starts the member.
func (j *joining) enter(ctx context.Context, answer *authority.JoinResponse) error {
	h := j.host
	if err := j.keep(answer); err != nil {
		return err
	}
	planned := len(h.lines)
	if inheritCompaction(h, answer.Settings) {
		if err := shareCompaction(h); err != nil {
			return err
		}
	}
	if !h.options.ask || j.replaced != nil {
		h.showChanges()
	} else if len(h.lines) > planned {
		h.say("The cluster compacts by itself, so these are added, too: %q", h.lines[planned:])
	}
	if h.member == 0 && !h.configured() {
		h.say("\"kvctl member remove %s\" and then %q take this back.", answer.Member, resetCommand(h.options))
	}
	if err := h.configure(joinedComment); err != nil {
		return err
	}
	if !answer.Votes {
		warnOfClosedPorts(h, answer.Cluster, j.peerURL)
		return h.start(ctx, h.options.wait)
	}
	if err := h.start(ctx, majorityLimit); !errors.Is(err, errStarting) {
		return err
	}
	return nil // the others may have to come back first, which conclude says
}

// keep writes the certificates and, for a member without data, how it is to start.
func (j *joining) keep(answer *authority.JoinResponse) error {
	h := j.host
	certificates := &authority.Host{Files: h.files}
	var err error
	switch {
	case h.options.own != nil:
	case h.member != 0:
		err = certificates.Refresh(answer.Certificates, time.Now())
	default:
		err = certificates.Write(answer.Certificates)
	}
	if err != nil || h.member != 0 {
		return err
	}
	// Who is in the cluster may change before the member starts, so it stands in a note that
	// each run writes anew, and not in the configuration.
	note := &bootstrap.Rejoin{Member: answer.Member, Name: h.options.name, Promote: true, Command: "kvd cluster join"}
	for _, place := range answer.Cluster {
		note.Cluster = append(note.Cluster, bootstrap.Seed(place))
	}
	return note.Write(h.path)
}

// conclude ends with the state of the cluster, and what comes next.
func (j *joining) conclude(ctx context.Context) error {
	h := j.host
	var state *clusterState
	var err error
	if len(h.moves) > 0 { // without a majority the member does so by itself, later
		err = h.publish(ctx)
	}
	if err == nil {
		state, err = lookAtCluster(ctx, h)
	}
	h.say(isMember)
	if err != nil {
		h.say("It has found no majority so far (%v).\n"+
			"Next: \"kvctl doctor\" says who is missing. Start those, or run the same command there.", err)
		return nil
	}
	checkLinks(ctx, h, state)
	h.say("%s\n%s", state, state.next())
	return nil
}
