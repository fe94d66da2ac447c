package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"time"

	"kvd/cmd/internal/cli"
	"kvd/cmd/internal/company"
	"kvd/internal/authority"
	"kvd/internal/config"
)

// invitationLife is how long the token works that "kvd cluster create" prints.
const invitationLife = time.Hour

// founded is what the configuration has as soon as there is a cluster: a member whose data is
// lost would found another one in its place.
var founded = config.Setting{Name: "initial-cluster-state", Value: "existing"}

// planCreate checks that this host can be the first member of a cluster.
func (h *clusterHost) planCreate(ctx context.Context) []error {
	key, err := h.read(authority.KeysFile)
	adopted := false
	if key != nil && err == nil {
		adopted, err = authority.Migrated(h.files)
	}
	if err != nil {
		return []error{err}
	}
	if key != nil && !adopted && h.options.newAuthority {
		return []error{errors.New(`--new-authority: the cluster's authority is not lost, as this host holds its keys; "kvctl cluster rotate" exchanges it`)}
	}
	faults := h.options.checkAddress()
	if key != nil && h.member != 0 {
		if moved, unfit := h.planMove(); moved {
			return append(faults, unfit...)
		}
	}
	switch {
	case (key == nil || adopted) && h.member != 0:
		alone, err := h.checkPresent(ctx)
		if err != nil {
			return []error{err}
		}
		if !alone || adopted || h.options.newAuthority || h.configured() && h.options.own == nil {
			return planAdopt(ctx, h)
		}
		// Its programs are on this host: there was no other way to reach it by default.
		h.plain = !h.config.Given("listen-client-urls")
	case h.member == 0 && h.config.Given(founded.Name) && h.config.Cluster.State == founded.Value:
		faults = append(faults, fmt.Errorf("%s: %s is %q, so this host has been a member, and its data is not in %s: put the data back; to found a new cluster, take that line out",
			h.config.Origin(founded.Name), founded.Name, founded.Value, h.path))
	}
	return append(faults, h.planSettings(founderSettings(h))...)
}

// founderSettings are the settings of the first member.
func founderSettings(h *clusterHost) []config.Setting {
	plan := h.settings()
	if h.options.retention != "" {
		plan = append(plan, config.Setting{Name: retentionOption, Value: h.options.retention})
	}
	if !h.config.Given("initial-cluster-token") && (h.member == 0 || !h.configured()) { // so that two clusters are never taken for one
		plan = append(plan, config.Setting{Name: "initial-cluster-token", Value: "kvd-" + rand.Text()})
	}
	if h.member != 0 {
		plan = append(plan, founded)
	}
	return plan
}

// create makes this host the first member. Each step looks at what is there already.
func (h *clusterHost) create(ctx context.Context) error {
	if h.adoption != nil {
		return h.adoption.adopt(ctx)
	}
	first := !h.configured()
	offerCompaction(h)
	h.showChanges()
	if first && h.member != 0 {
		h.say("The member that serves here is restarted, and keeps its data.")
	}
	if h.changes() && (h.options.ask || first && h.member != 0) {
		if err := h.askLeave(); err != nil {
			return err
		}
	}
	if first && h.member == 0 {
		h.say("%q takes this back.", resetCommand(h.options))
	}
	if err := h.found(ctx, first); err != nil {
		return err
	}
	if h.options.noStart && (h.outdated || !h.serves()) {
		h.say(startByHand)
		return nil
	}
	if err := h.settle(ctx); err != nil {
		return fmt.Errorf("%w\n%s", err, safeToRepeat)
	}
	return h.printInvitation(ctx)
}

// found writes the authority, the certificates and the settings, and starts the member.
func (h *clusterHost) found(ctx context.Context, first bool) error {
	if err := h.prepare(ctx, h.options.service()); err != nil {
		return err
	}
	if err := h.makeAuthority(); err != nil {
		return err
	}
	if h.options.retention != "" || first && h.config.Given(retentionOption) {
		if err := shareCompaction(h); err != nil {
			return err
		}
	}
	if h.options.retention != "" && !h.config.Given(retentionOption) && !first && h.runs() {
		h.say("The member compacts, and passes that on to hosts that join, from its next restart on.")
	}
	if err := h.configure(createdComment); err != nil {
		return err
	}
	return h.start(ctx, startLimit)
}

// settle does what takes a member that serves.
func (h *clusterHost) settle(ctx context.Context) error {
	if err := h.publish(ctx); err != nil {
		return fmt.Errorf("tell the cluster that this member is at %s: %w", h.peerURL(), err)
	}
	if len(h.moves) == 0 { // else the cluster is as its administrator wants it
		if err := h.turnAuthenticationOn(ctx); err != nil {
			return fmt.Errorf("turn authentication on: %w", err)
		}
	}
	if !h.config.Given(founded.Name) {
		err := h.rewrite(func(before []byte) []byte {
			return config.Append(before, foundedComment, config.Lines([]config.Setting{founded}))
		})
		if err != nil {
			return err
		}
	}
	if err := h.certify(ctx); err != nil {
		return fmt.Errorf("have the company's authority sign the cluster's: %w", err)
	}
	return nil
}

// certify has the company's authority sign the cluster's, if one is named and has not done so.
func (h *clusterHost) certify(ctx context.Context) error {
	if h.options.company == nil {
		return nil
	}
	return h.options.company.Certify(company.Member{
		Ask: func(method string, question, answer any) error {
			return h.askPage(ctx, method, company.Page, question, answer)
		},
		Say: func(format string, args ...any) error {
			h.say(format+"\n", args...)
			return nil
		},
	}, true)
}

// askPage asks the member of this host for a page that its local socket alone has.
func (h *clusterHost) askPage(ctx context.Context, method, path string, question, answer any) error {
	ctx, cancel := context.WithTimeout(ctx, callLimit)
	defer cancel()
	status, text, err := cli.AskLocal(ctx, h.config.Listen.Local, method, path, question)
	if err != nil {
		return err
	}
	if status != http.StatusOK {
		return errors.New(cmp.Or(strings.TrimSpace(string(text)), http.StatusText(status)))
	}
	return json.Unmarshal(text, answer)
}

// makeAuthority makes the cluster's authority, and this member's certificates.
func (h *clusterHost) makeAuthority() error {
	if h.options.own != nil {
		return authority.CreateExternal(h.files, h.options.own.certFile)
	}
	if err := authority.Create(h.files, time.Now()); err != nil {
		return err
	}
	if h.has(authority.TLSDirectory, authority.PeerFile) && certifiesAddress(h, h.options.address) { // it is the last of them
		return nil
	}
	signer, err := authority.Open(h.files)
	if err != nil {
		return err
	}
	key, _, err := h.ownKey()
	if err != nil {
		return err
	}
	made, err := signer.SignMember(key.Public(), authority.Identity{ID: h.member, Name: h.options.name, Hosts: []string{h.options.address}})
	if err != nil {
		return err
	}
	return (&authority.Host{Files: h.files}).Write(made)
}

// inviteTwo makes the token for the next two hosts.
func inviteTwo(h *clusterHost) (authority.Token, error) {
	at := net.JoinHostPort(h.options.address, fmt.Sprint(h.options.peerPort))
	token, _, err := authority.NewTokenStore(h.files).Create([]string{at}, invitationLife, 2, time.Now())
	return token, err
}

// printInvitation ends with the state of the cluster, and the command for the next host. Scripts take the one
// line that has that command.
func (h *clusterHost) printInvitation(ctx context.Context) error {
	token, err := inviteTwo(h)
	if err != nil {
		return err
	}
	if !h.config.Given(retentionOption) {
		h.say("Old revisions are kept, and take space, until somebody compacts. The members do\nwith this line in %s on each host:\n\n  %s = %q\n",
			h.options.configFile, retentionOption, offeredRetention)
	}
	if h.options.own == nil {
		h.say("The keys that sign the cluster's certificates are in %s: keep a copy\nuntil a third member has joined. \"kvctl cluster authority\" shows who has them.\n",
			filepath.Join(h.path, authority.Directory))
	}
	state, err := lookAtCluster(ctx, h)
	if err != nil {
		return fmt.Errorf("ask the member who is in its cluster: %w\n%s", err, safeToRepeat)
	}
	if len(state.members) == 1 {
		h.say("This host is the first member of a new cluster.")
	}
	h.say("%s\nOn each of the next two hosts, within an hour:\n\n  kvd cluster join %s\n", state, token)
	return nil
}
