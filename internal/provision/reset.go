package provision

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/bootstrap"
	"kvd/internal/cluster/hoststate"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/daemon/record"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
)

// reset undoes "kvd cluster create" or "kvd cluster join" on this host. It deletes no data, and can
// be run again after an interruption. The settings are removed last, because they prevent the
// member from bootstrapping a new cluster.
type reset struct {
	setup
	id      member.ID       // the member in the data directory; 0 if it cannot be identified
	content string          // describes the member's data to the user; empty if there is none
	members []member.Member // the local member list; nil if it is unavailable
	running bool
	removed map[string][]string // the configuration lines to remove, by file
	rest    fileTexts           // those files without the lines
	after   *config.Config      // the configuration without the lines
	// original is the member's peer URL if another host serves at that URL. This host may then be a
	// copy of that host.
	original     string
	certificates []string // the directories to move aside with the data
}

// Reset runs "kvd cluster reset". It uses only ConfigFile, Environ, Yes and NoStart of the options.
func Reset(ctx context.Context, o *Options, c Console) error {
	if err := o.adaptToHost(); err != nil {
		return PlanError{err}
	}
	observe := func(ctx context.Context, s setup) (observation, error) { return observeReset(ctx, s) }
	return (&command{Console: c, options: o, isReset: true, observe: observe}).run(ctx)
}

// knownMembers returns the local member's copy of the member list, from the running member or from
// its files. It returns nil if the list is unavailable.
func (s setup) knownMembers(ctx context.Context) (all []member.Member) {
	if s.member.isRunning() {
		list, _ := s.member.knownMembers(ctx) // empty on error
		return list
	}
	old, err := bootstrap.Inspect(s.data.layout)
	if err != nil {
		return nil
	}
	old.Release()
	return old.Members
}

// observeReset determines what a reset has to undo. It changes nothing.
func observeReset(ctx context.Context, s setup) (*reset, error) {
	r := &reset{setup: s, id: s.data.member, certificates: s.data.certificates()}
	if err := r.planRemoval(); err != nil {
		return nil, err
	}
	if !s.hasData() && !s.data.has("member") {
		return r, nil
	}
	r.content = "the member's data"
	r.members = s.knownMembers(ctx)
	self, listed := member.Report{Members: r.members}.Member(r.id)
	elsewhere := lostAddress(r.config.Config) && !isLoopback(self.PeerURLs) && !slices.ContainsFunc(self.PeerURLs, mayReachHost)
	if listed && elsewhere && survey.Accepts(ctx, self.PeerURLs...) {
		r.original = strings.Join(self.PeerURLs, ",")
	}
	r.running = s.member.isRunning()
	if _, rejection := r.decide(); rejection != nil || !r.running {
		return r, nil // the keys are counted only for a plan
	}
	return r, s.member.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
		if keys, err := c.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithCountOnly(), clientv3.WithSerializable()); err == nil {
			r.content += ", with " + english.Plural(int(keys.Count), "key", "") + ","
		}
		return nil
	})
}

// state returns what the host is to the cluster of its own data.
func (r *reset) state() hoststate.State {
	f := hoststate.Facts{HasPast: r.content != "", Identity: hoststate.Same, IsCopy: r.original != ""}
	if len(r.members) > 0 && r.id != 0 {
		_, isListed := member.Report{Members: r.members}.Member(r.id)
		f.Listing = hoststate.ListedIf(isListed)
	}
	return hoststate.Of(f)
}

// others names the members that may still count this one toward quorum.
func (r *reset) others() string {
	if r.state() != hoststate.Member {
		return ""
	}
	return survey.MembersOf(r.members).Without(r.id).Labels()
}

// decide implements observation.
func (r *reset) decide() (decision, error) {
	d := decision{
		state: r.state(), member: r.id, others: r.others(),
		discards: r.content != "" || len(r.certificates)+len(r.removed) > 0,
	}
	switch {
	case !r.running:
	case d.state == hoststate.Unknown:
		return d, errors.New("the local member is running but did not return its member list; to reset it anyway, stop it first")
	case d.others != "":
		return d, fmt.Errorf("the local member is still in a cluster with %s; run \"kvctl member remove %s\" first; "+
			"if that cluster has lost its quorum, stop kvd here instead and run this command again", d.others, r.id)
	case r.supervisor.isManual():
		return d, errors.New("the local member is running; stop it before its data is moved aside")
	}
	return d, nil
}

// draft implements observation.
func (r *reset) draft(_ context.Context, d decision) (task, []error) {
	show := func(context.Context) (bool, error) {
		if d.discards {
			r.Printf("This command will:")
			r.show()
		}
		return d.discards, nil
	}
	if d.discards {
		return task{show: show, act: r.run, verify: r.verify}, nil
	}
	return task{show: show, act: func(context.Context) error {
		r.Printf("There is nothing to undo on this host.")
		return nil
	}}, nil
}

// planRemoval finds the lines that the commands wrote to the configuration files.
func (r *reset) planRemoval() error {
	texts, err := r.config.read()
	if err != nil {
		return err
	}
	r.removed = map[string][]string{}
	r.rest = fileTexts{}
	for path, text := range texts {
		if rest, lines := withoutClusterLines(text, path == r.config.ownPath()); len(lines) > 0 {
			r.removed[path] = lines
			r.rest[path] = rest
		}
	}
	r.after, err = r.config.parse(r.rest)
	if err != nil {
		return fmt.Errorf("the configuration would be invalid without the lines that \"kvd cluster\" wrote: %w", err)
	}
	return nil
}

// show prints the steps of the reset.
func (r *reset) show() {
	r.supervisor.announce("  - stop and disable the service %s and its socket units", r.service.unit)
	aside := filepath.Join(r.data.path, bootstrap.AsidePrefix) + "…"
	if r.content != "" {
		r.Printf("  - move %s aside to %s", r.content, aside)
	}
	for _, name := range r.certificates {
		r.Printf("  - move %s aside to %s-%s", filepath.Join(r.data.path, name), aside, name)
	}
	for _, path := range slices.Sorted(maps.Keys(r.removed)) {
		r.Printf("  - remove these lines from %s:\n      %s", path, strings.Join(r.removed[path], "\n      "))
	}
	if r.original != "" {
		r.Printf("Another host serves at this member's peer URL, %s, so this host appears to be its copy. "+
			"Do not remove that member.", r.original)
	}
	if others := r.others(); others != "" {
		r.Printf("Warning: this member may still be in the member list of %s. Unless you have already done so, run\n"+
			"\"kvctl member remove %s\" there.", others, r.id)
	}
}

func (r *reset) run(ctx context.Context) error {
	if err := r.supervisor.disable(ctx); err != nil {
		return err
	}
	if r.data.Root != nil {
		if err := r.setAside(r.certificates...); err != nil {
			return err
		}
	}
	if err := record.Forget(r.options.ConfigFile); err != nil {
		return err
	}
	if len(r.removed) == 0 {
		return nil
	}
	return r.config.store(r.rest)
}

// verify checks that no member is left. Without a data directory, run leaves a separate WAL directory in place.
func (r *reset) verify(context.Context) error {
	if r.data.Root != nil && wal.Exists(r.data.layout.Paths().Log) {
		return fmt.Errorf("a member was started in %s during the reset; stop it, and run this command again", r.data.path)
	}
	r.Printf("This host is no longer in a cluster. Next: %s", r.wording.afterReset)
	return nil
}
