package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/atomicfile"
	"kvd/internal/authority"
	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/member"
)

// reset takes back what the commands have done to a host. It deletes no data, and can be repeated after it
// was cut short: the lines, by which the member founds no cluster, go last.
type reset struct {
	host    *clusterHost
	data    string         // what the member has, in words; "": there is none
	others  []string       // members that may still count on this one
	removed []string       // lines of the configuration
	after   *config.Config // without them
}

// resetCommand returns the command line that resets a host.
func resetCommand(o *clusterOptions) string {
	command := "kvd cluster reset"
	if o.configFile != config.DefaultFile {
		command += " --config-file=" + o.configFile
	}
	if o.noStart {
		command += " --no-stop"
	}
	return command
}

func runReset(ctx context.Context, t *tool, o *clusterOptions) error {
	h := &clusterHost{tool: t, options: o}
	defer h.close()
	if err := h.lookAround(); err != nil && !errors.Is(err, errWhoseData) { // damaged data is what is set aside most often
		return cli.Fail(config.ExitStatus, err)
	}
	r, err := planReset(ctx, h)
	if err != nil {
		return cli.Fail(config.ExitStatus, err)
	}
	if r.data == "" && len(r.certificates())+len(r.removed) == 0 {
		h.say("There is nothing to take back on this host.")
		return nil
	}
	h.say("This is to be done:")
	r.show()
	if err := h.askLeave(); err != nil {
		return err
	}
	if err := r.run(ctx); err != nil {
		return wantRoot(err)
	}
	h.say("This host is in no cluster. Next: kvd cluster create, or kvd cluster join TOKEN")
	return nil
}

// knownMembers returns the members as the one on this host knows them, whether it runs or not; none if that
// cannot be told.
func knownMembers(ctx context.Context, h *clusterHost) (all []member.Member) {
	if h.runs() {
		list, _ := h.neighbours(ctx) // none, then
		for _, m := range list {
			all = append(all, member.Member{ID: member.ID(m.ID), Name: m.Name})
		}
		return all
	}
	remains, err := bootstrap.Inspect(h.place())
	if err != nil {
		return nil
	}
	remains.Release()
	return remains.Members
}

// planReset finds out what there is to take back, and changes nothing.
func planReset(ctx context.Context, h *clusterHost) (*reset, error) {
	r := &reset{host: h}
	text, err := readConfigFile(h.options.configFile)
	if err != nil {
		return nil, err
	}
	text, r.removed = withoutClusterLines(text)
	if r.after, err = loadConfig(h.options.configFile, text, nil); err != nil {
		return nil, fmt.Errorf("without the lines that \"kvd cluster\" has written the configuration is at fault: %w", err)
	}
	if h.member == 0 && !h.has("member") {
		return r, nil
	}
	r.data = "the member's data"
	all := knownMembers(ctx, h)
	if slices.ContainsFunc(all, func(m member.Member) bool { return m.ID == h.member }) { // else it was removed
		for _, m := range all {
			if m.ID != h.member {
				r.others = append(r.others, m.Name)
			}
		}
	}
	switch {
	case !h.runs():
		return r, nil
	case len(all) == 0 || h.member == 0:
		return nil, errors.New("the member on this host runs, and does not say who is in its cluster: stop it first, if it is to go all the same")
	case len(r.others) > 0:
		return nil, fmt.Errorf("the member on this host is in a cluster with %s, which counts on it: run \"kvctl member remove %s\" first", strings.Join(r.others, ", "), h.member)
	case h.options.noStart:
		return nil, errors.New("the member on this host runs, and its data is to be set aside: stop it first")
	}
	return r, h.atMember(ctx, func(ctx context.Context, c *clientv3.Client) error {
		if keys, err := c.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithCountOnly(), clientv3.WithSerializable()); err == nil {
			r.data += ", with " + english.Plural(int(keys.Count), "key", "") + ","
		}
		return nil
	})
}

// certificates returns the directories of keys and certificates that the host has.
func (r *reset) certificates() []string {
	return slices.DeleteFunc([]string{authority.TLSDirectory, authority.Directory}, func(name string) bool { return !r.host.has(name) })
}

// show lists the steps.
func (r *reset) show() {
	h := r.host
	if !h.options.noStart {
		h.say("  - stop and disable the service %s", h.options.service().unit)
	}
	aside := filepath.Join(h.path, bootstrap.AsidePrefix) + "…"
	if r.data != "" {
		h.say("  - set %s aside, as %s", r.data, aside)
	}
	for _, name := range r.certificates() {
		h.say("  - set %s aside, as %s-%s", filepath.Join(h.path, name), aside, name)
	}
	if len(r.removed) > 0 {
		h.say("  - take these lines out of %s:\n      %s", h.options.configFile, strings.Join(r.removed, "\n      "))
	}
	if len(r.others) > 0 {
		h.say("Warning: %s may still count on this member. Unless that has been done, run\n\"kvctl member remove %s\" there.", strings.Join(r.others, ", "), h.member)
	}
}

func (r *reset) run(ctx context.Context) error {
	h := r.host
	if !h.options.noStart {
		if err := h.options.service().disable(ctx); err != nil {
			return err
		}
	}
	if h.files.Root != nil {
		if err := r.setAside(h.tool.now().UTC().Format("20060102T150405Z")); err != nil {
			return err
		}
	}
	if len(r.removed) == 0 {
		return nil
	}
	return h.rewrite(func(before []byte) []byte {
		rest, _ := withoutClusterLines(before)
		return rest
	})
}

// setAside moves all that is the member's to names with a date, which a later start passes over.
func (r *reset) setAside(date string) error {
	h := r.host
	remains, err := bootstrap.Inspect(h.place())
	if err != nil {
		return err
	}
	defer remains.Release()
	aside, err := remains.SetAside(badSuffix + date)
	if err != nil {
		return err
	}
	for _, name := range r.certificates() {
		to := bootstrap.AsidePrefix + date + "-" + name
		if err := h.files.Root.Rename(name, to); err != nil {
			return fmt.Errorf("in %s: %w", h.path, err)
		}
		aside = append(aside, filepath.Join(h.path, to))
	}
	if len(aside) > 0 {
		h.say("Set aside, and yours to delete:\n  %s", strings.Join(aside, "\n  "))
	}
	return errors.Join(bootstrap.ForgetRejoin(h.path), atomicfile.SyncDir(h.path))
}
