package provision

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"kvd/internal/cluster/hoststate"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/parentca"
)

// existingState is added to the configuration as soon as the cluster exists. Without it, a member
// that loses its data would bootstrap a second cluster.
var existingState = config.Setting{Name: "initial-cluster-state", Value: "existing"}

// creation runs "kvd cluster create" for a new cluster or for an existing single-member cluster.
type creation struct{ setup }

// Create runs "kvd cluster create". It makes this host the first member of a cluster, or creates a CA
// for the cluster that the host already belongs to.
func Create(ctx context.Context, o *Options, c Console) error {
	o.route = defaultRouteAddress
	token := "kvd-" + rand.Text()
	observe := func(ctx context.Context, s setup) (observation, error) { return observeCreation(ctx, s, token) }
	return (&command{Console: c, options: o, observe: observe}).run(ctx)
}

// creationFacts is what "kvd cluster create" has observed.
type creationFacts struct {
	creation
	token            string // the initial-cluster-token of a new cluster
	hasKeys          bool   // the host holds CA keys
	migrated         bool   // a migration has created them
	lostCertificates bool
	isSingle         bool  // the local member is the only one
	membersErr       error // why isSingle is unknown
	isUnused         bool  // the host has no cluster settings, and no key was ever written on it
}

func observeCreation(ctx context.Context, s setup, token string) (observation, error) {
	keys, err := s.data.read(pki.KeysFile)
	f := creationFacts{creation: creation{s}, token: token, hasKeys: keys != nil, lostCertificates: s.hasLostCertificates()}
	if f.hasKeys && err == nil {
		f.migrated, err = pki.Migrated(s.data.Files)
	}
	if s.hasData() && (!f.hasKeys || f.migrated) {
		f.isSingle, f.membersErr = f.isSingleMember(ctx)
	}
	f.isUnused = !s.configured() && (!s.hasData() || f.isSingle && f.hasNoHistory(ctx))
	return f, err
}

// decide implements observation. The host's state refers to the cluster of its own data.
func (f creationFacts) decide() (decision, error) {
	host := hoststate.Facts{HasPast: f.config.Given(existingState.Name) && f.config.Cluster.State == existingState.Value}
	if f.hasData() {
		host = hoststate.Facts{HasPast: true, Listing: hoststate.Listed}
	}
	d := decision{state: hoststate.Of(host), member: f.data.member}
	hasOriginalKeys := f.hasKeys && !f.migrated
	hadBuiltinCA := f.configured() && f.usesBuiltinCA()
	// A conversion would cut off the clients that have certificates.
	hasOwnMTLS := f.usesBuiltinCA() && f.config.ClientTLS.CertFile != "" && f.config.ClientTLS.ClientCertAuth
	switch {
	case hasOriginalKeys && f.options.NewCA:
		return d, errors.New(`--new-authority: the cluster's CA is not lost, ` +
			`because this host holds its keys; to replace the CA, run "kvctl cluster rotate"`)
	case d.state == hoststate.Unknown:
		return d, fmt.Errorf("%s: %s is %q, so this host has been a cluster member, "+
			"but %s contains no data; restore the data, or remove that setting to bootstrap a new cluster",
			f.config.Origin(existingState.Name), existingState.Name, existingState.Value, f.data.path)
	case d.state == hoststate.Empty:
		d.route = routeSetUp
	case f.migrated && f.lostCertificates:
		d.route = routeReissue
	case f.hasKeys && f.hasMoved():
		d.route = routeMove
	case hasOriginalKeys:
		d.route = routeSetUp
	case f.membersErr != nil:
		return d, f.membersErr
	case hasOwnMTLS && !hadBuiltinCA && f.isSingle && f.config.Advertise.Peer[0].Hostname() == "localhost":
		return d, errors.New(`this member has its own certificates, so it must migrate to the built-in CA, ` +
			`but its peer URL is on localhost; first set listen-peer-urls and initial-advertise-peer-urls to this host's address, ` +
			`register that URL with "kvctl member update", and restart the member`)
	case !f.isSingle || f.migrated || f.options.NewCA || hadBuiltinCA || hasOwnMTLS:
		d.route = routeMigrate
		return d, errors.Join(f.checkRoleUnchanged()...)
	default:
		d.route = routeConvert
	}
	return d, nil
}

// draft implements observation.
func (f creationFacts) draft(ctx context.Context, d decision) (task, []error) {
	problems := f.options.checkAddress()
	if f.hasData() && f.hasKeys {
		problems = append(problems, f.checkRoleUnchanged()...)
	}
	switch d.route {
	case routeMigrate:
		return planMigration(ctx, f.setup, f.hasKeys)
	case routeReissue:
		m, more := newMigration(f.setup)
		return task{show: m.showReissue, act: m.reissue}, append(problems, more...)
	case routeMove:
		return task{show: f.show, act: f.act}, append(problems, f.planMove()...)
	default:
	}
	settings := slices.Concat(f.memberSettings(), f.bootstrapSettings(f.token), f.compactionSettings(f.isUnused))
	return task{show: f.show, act: f.act}, append(problems, f.planSettings(settings)...)
}

// isSingleMember reports whether the local member is the only member of its cluster. It returns an
// error if the member is not running.
func (c creation) isSingleMember(ctx context.Context) (bool, error) {
	if c.hasLostCertificates() {
		return false, errors.New(`this member has lost its certificates; ` +
			`run "echo TOKEN | kvd cluster join -" here, with a token from "kvctl cluster invite" on a host that holds the CA keys`)
	}
	if !c.member.isRunning() {
		return false, fmt.Errorf("%s contains the data of a member that is not running; "+
			"to keep the data, start the member (systemctl start kvd) and run this command again; "+
			"otherwise move the data aside (%s)",
			c.data.path, c.options.resetCommand())
	}
	all, err := c.member.knownMembers(ctx)
	if err != nil {
		return false, fmt.Errorf("get the member list from the local member: %w", err)
	}
	return len(all) == 1, nil
}

// bootstrapSettings returns the settings that only the first member has.
func (c creation) bootstrapSettings(token string) (settings []config.Setting) {
	settings = c.options.roleSettings()
	// A unique token gives every cluster its own ID.
	isNew := !c.hasData() || !c.configured()
	if isNew && !c.config.Given("initial-cluster-token") {
		settings = append(settings, config.Setting{Name: "initial-cluster-token", Value: token})
	}
	if c.hasData() {
		settings = append(settings, existingState)
	}
	return settings
}

func (c creation) show(ctx context.Context) (asks bool, err error) {
	if c.options.DryRun {
		c.showDryRun(c.remainingSteps(ctx))
		return false, nil
	}
	convertsMember := !c.configured() && c.hasData()
	c.showChanges()
	if convertsMember {
		c.Printf("The running member will be restarted. It keeps its data. Its clients will need TLS,\n" +
			"a certificate (kvctl client-certificate) and a role.")
	}
	return c.config.hasChanges() && (c.options.Ask || convertsMember), nil
}

func (c creation) act(ctx context.Context) error {
	remaining := c.remainingSteps(ctx)
	first := !c.configured()
	if first && !c.hasData() {
		c.Printf("To undo this, run %q.", c.options.resetCommand())
	}
	if err := c.install(ctx, first); err != nil {
		return err
	}
	if c.supervisor.isManual() && (c.config.stale || !c.isServing()) {
		c.askForStart()
		return nil
	}
	if err := c.finish(ctx); err != nil {
		return withRepeatHint(err)
	}
	c.reportIfSetUp(remaining)
	return c.printToken(ctx)
}

// install writes the CA, the certificates and the settings, and starts the member.
func (c creation) install(ctx context.Context, first bool) error {
	if err := c.data.prepare(ctx, c.service); err != nil {
		return err
	}
	if err := c.createCA(); err != nil {
		return err
	}
	addsRetention := c.options.Retention != "" && !c.config.Given(RetentionOption)
	if addsRetention && !first && c.member.isRunning() {
		c.Printf("Auto-compaction takes effect, and is passed to joining hosts, after the member's next restart.")
	}
	if err := c.commitSettings(createdComment); err != nil {
		return err
	}
	return c.start(ctx, startTimeout)
}

// createCA creates the cluster's CA and this member's certificates.
func (c creation) createCA() error {
	if !c.usesBuiltinCA() {
		return pki.CreateExternal(c.data.Files, c.options.external.certFile)
	}
	if err := pki.Create(c.data.Files, time.Now()); err != nil {
		return err
	}
	if c.data.certifies(c.options.Address) { // The peer certificate is written last, so the other files exist too.
		return nil
	}
	signed, err := c.data.signForSelf(c.options.Name, []string{c.options.Address})
	if err != nil {
		return err
	}
	return c.data.host().Write(signed)
}

// finish performs the steps that require a running member.
func (c creation) finish(ctx context.Context) error {
	if err := c.member.updatePeerURL(ctx, c.options.peerURL()); err != nil {
		return fmt.Errorf("update this member's peer URL to %s: %w", c.options.peerURL(), err)
	}
	if !c.config.moved() { // After an address change, leave authentication as the administrator set it.
		if err := c.member.enableAuth(ctx); err != nil {
			return fmt.Errorf("enable authentication: %w", err)
		}
	}
	if !c.config.Given(existingState.Name) {
		if err := c.config.write(bootstrappedComment, existingState); err != nil {
			return err
		}
	}
	if err := c.certify(ctx); err != nil {
		return fmt.Errorf("sign the cluster's CA with the parent CA: %w", err)
	}
	return nil
}

// certify has the parent CA sign the cluster's CA, if --ca-cert names a parent CA that has not
// signed it yet.
func (c creation) certify(ctx context.Context) error {
	if c.options.parentCA == nil {
		return nil
	}
	return c.options.parentCA.Certify(c.parentCAMember(ctx), true)
}

func (c creation) parentCAMember(ctx context.Context) parentca.Member {
	return parentca.Member{
		Call: func(method string, request, response any) error {
			return c.member.callEndpoint(ctx, method, parentca.Endpoint, request, response)
		},
		Printf: func(format string, args ...any) error {
			c.Printf(format+"\n", args...)
			return nil
		},
	}
}

// printToken prints the state of the cluster and the join command for the next two hosts. Scripts
// extract that command, so it must appear on exactly one line.
func (c creation) printToken(ctx context.Context) error {
	token, validity, err := c.offerToken([]string{c.options.peerAddress()}, 2)
	if err != nil {
		return err
	}
	if !c.config.Given(RetentionOption) {
		c.Printf("Old revisions are kept, and use space, until they are compacted. To enable\n"+
			"auto-compaction, add this line to %s on each host:\n\n  %s = %q\n",
			c.config.path, RetentionOption, defaultRetention)
	}
	if c.usesBuiltinCA() {
		c.Printf("The CA keys are in %s. Keep a copy until a second\n"+
			"member has joined. \"kvctl cluster authority\" shows which members hold the keys.\n",
			filepath.Join(c.data.path, pki.Directory))
	}
	state, err := c.member.clusterState(ctx)
	if err != nil {
		return withRepeatHint(fmt.Errorf("get the member list from the local member: %w", err))
	}
	if len(state.members) == 1 {
		c.Printf("This host is the first member of a new cluster.")
	}
	c.Printf("%s\nRun this on each of the next two hosts within %s:\n\n  %s\n", state, validity, adminclient.JoinCommand(token.String()))
	return nil
}
