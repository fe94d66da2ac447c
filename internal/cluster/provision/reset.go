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

	"kvd/internal/client/apiclient/memberlist"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/daemon/record"
	"kvd/internal/replica/bootstrap"
	"kvd/internal/state/member"
)

// reset undoes "kvd cluster create" or "kvd cluster join" on this host. It deletes no data, and can
// be run again after an interruption. The settings are removed last, because they prevent the
// member from bootstrapping a new cluster.
type reset struct {
	setup
	id      member.ID           // the member in the data directory; 0 if it cannot be identified
	content string              // describes the member's data to the user; empty if there is none
	others  []string            // the members that may still count this one toward quorum
	removed map[string][]string // the configuration lines to remove, by file
	rest    fileTexts           // those files without the lines
	after   *config.Config      // the configuration without the lines
	// original is the member's peer URL if another host serves at that URL. This host may then be a
	// copy of that host.
	original string
}

// PlanReset plans "kvd cluster reset". It uses only ConfigFile and NoStart of the options.
func PlanReset(ctx context.Context, o *Options, c Console) (*Plan, error) {
	s, err := inspect(o, c)
	var r *reset
	if err == nil || errors.Is(err, errUnreadableWAL) { // Damaged data is the most common reason for a reset.
		r, err = newReset(ctx, s)
	}
	if err != nil {
		s.data.close()
		return nil, err
	}
	return &Plan{data: s.data, apply: r.confirmAndRun}, nil
}

func (r *reset) confirmAndRun(ctx context.Context) error {
	if r.content == "" && len(r.data.certificates())+len(r.removed) == 0 {
		r.Printf("There is nothing to undo on this host.")
		return nil
	}
	r.Printf("This command will:")
	r.show()
	if err := r.confirm(ctx); err != nil {
		return err
	}
	if err := r.run(ctx); err != nil {
		return err
	}
	r.Printf("This host is no longer in a cluster. Next: kvd cluster create, or kvd cluster join TOKEN")
	return nil
}

// confirm asks for confirmation, and checks that no host has joined the member's cluster during the prompt.
func (r *reset) confirm(ctx context.Context) error {
	if err := r.Confirm(); err != nil || r.content == "" {
		return err
	}
	return r.inspectCluster(ctx)
}

// knownMembers returns the local member's copy of the member list, from the running member or from
// its files. It returns nil if the list is unavailable.
func (s setup) knownMembers(ctx context.Context) (all []member.Member) {
	if s.member.isRunning() {
		list, _ := s.member.knownMembers(ctx) // empty on error
		return memberlist.Convert(list)
	}
	old, err := bootstrap.Inspect(s.data.layout)
	if err != nil {
		return nil
	}
	old.Release()
	return old.Members
}

// newReset determines what a reset has to undo. It changes nothing.
func newReset(ctx context.Context, s setup) (*reset, error) {
	r := &reset{setup: s, id: s.data.member}
	if err := r.planRemoval(); err != nil {
		return nil, err
	}
	if !s.hasData() && !s.data.has("member") {
		return r, nil
	}
	r.content = "the member's data"
	if err := r.inspectCluster(ctx); err != nil || !s.member.isRunning() {
		return r, err
	}
	return r, s.member.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
		if keys, err := c.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithCountOnly(), clientv3.WithSerializable()); err == nil {
			r.content += ", with " + english.Plural(int(keys.Count), "key", "") + ","
		}
		return nil
	})
}

// inspectCluster sets others and original. It returns an error if the member is running and must not be stopped.
func (r *reset) inspectCluster(ctx context.Context) error {
	all := r.knownMembers(ctx)
	self, listed := member.Report{Members: all}.Member(r.id)
	elsewhere := lostAddress(r.config.Config) && !isLoopback(self.PeerURLs) && !slices.ContainsFunc(self.PeerURLs, mayReachHost)
	if listed && elsewhere && survey.Accepts(ctx, self.PeerURLs...) {
		r.original = strings.Join(self.PeerURLs, ",")
	}
	r.others = nil
	// Neither a copy nor a removed member counts toward the cluster's quorum.
	if listed && r.original == "" {
		for _, m := range all {
			if m.ID != r.id {
				r.others = append(r.others, m.Name)
			}
		}
	}
	switch {
	case !r.member.isRunning():
		return nil
	case len(all) == 0 || r.id == 0:
		return errors.New("the local member is running but did not return its member list; to reset it anyway, stop it first")
	case len(r.others) > 0:
		return fmt.Errorf("the local member is still in a cluster with %s; run \"kvctl member remove %s\" first; "+
			"if that cluster has lost its quorum, stop kvd here instead and run this command again",
			strings.Join(r.others, ", "), r.id)
	case r.options.NoStart:
		return errors.New("the local member is running; stop it before its data is moved aside")
	}
	return nil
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
		if rest, lines := withoutClusterLines(text); len(lines) > 0 {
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
	if !r.options.NoStart {
		r.Printf("  - stop and disable the service %s and its socket units", r.service.unit)
	}
	aside := filepath.Join(r.data.path, bootstrap.AsidePrefix) + "…"
	if r.content != "" {
		r.Printf("  - move %s aside to %s", r.content, aside)
	}
	for _, name := range r.data.certificates() {
		r.Printf("  - move %s aside to %s-%s", filepath.Join(r.data.path, name), aside, name)
	}
	for _, path := range slices.Sorted(maps.Keys(r.removed)) {
		r.Printf("  - remove these lines from %s:\n      %s", path, strings.Join(r.removed[path], "\n      "))
	}
	if r.original != "" {
		r.Printf("Another host serves at this member's peer URL, %s, so this host appears to be its copy. "+
			"Do not remove that member.", r.original)
	}
	if len(r.others) > 0 {
		r.Printf("Warning: this member may still be in the member list of %s. Unless you have already done so, run\n"+
			"\"kvctl member remove %s\" there.", strings.Join(r.others, ", "), r.id)
	}
}

func (r *reset) run(ctx context.Context) error {
	if !r.options.NoStart {
		if err := r.service.disable(ctx); err != nil {
			return err
		}
	}
	if r.data.Root != nil {
		if err := r.setAside(r.data.certificates()...); err != nil {
			return err
		}
	}
	if err := record.Forget(r.options.ConfigFile); err != nil {
		return err
	}
	// The files may have been edited while the command waited for confirmation.
	if err := r.planRemoval(); err != nil || len(r.removed) == 0 {
		return err
	}
	return r.config.store(r.rest)
}
