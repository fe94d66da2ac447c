package main

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/internal/authority"
	"kvd/internal/config"
	"kvd/internal/member"
)

// Pages of the local socket, by which a member shows what it has in service.
const (
	ownFilesPage  = "/kvd/cluster/files"     // its certificates are the cluster's
	authorityPage = "/kvd/cluster/authority" // it holds the cluster's authority
)

// adoption turns the member that is here, one of several, into one with certificates of its cluster's
// authority. Its addresses stay, and so does how clients are let in.
type adoption struct {
	host    *clusterHost
	own     bool     // its certificates are the cluster's already, but of an authority that is lost
	lapsed  bool     // and they have ended, so there is no majority before the others have new ones, too
	plain   bool     // members speak plain text
	urls    []string // of this member, with TLS
	changes []config.Setting
}

// withTLS returns URLs with TLS in place of plain text.
func withTLS(all []url.URL) (list []string) {
	for _, u := range all {
		if u.Scheme == "http" {
			u.Scheme = "https"
		}
		list = append(list, u.String())
	}
	return list
}

// newAdoption finds out how the member of a host is to be changed.
func newAdoption(h *clusterHost) (*adoption, []error) {
	c := h.config
	file := h.tlsFile
	a := &adoption{host: h, own: c.PeerTLS.CertFile == file(authority.PeerFile), urls: withTLS(c.Advertise.Peer)}
	if present, err := (&authority.Host{Files: h.files}).Read(); a.own && err == nil {
		a.lapsed = present.Expired(time.Now())
	}
	a.plain = !slices.Equal(a.urls, config.URLStrings(c.Advertise.Peer))
	settings := []config.Setting{
		{Name: "listen-peer-urls", Value: strings.Join(withTLS(c.Listen.Peer), ",")},
		{Name: "initial-advertise-peer-urls", Value: strings.Join(a.urls, ",")},
		{Name: "peer-cert-file", Value: file(authority.PeerFile)},
		{Name: "peer-key-file", Value: file(authority.KeyFile)},
		{Name: "peer-trusted-ca-file", Value: file(authority.MembersCAFile)},
		{Name: "peer-client-cert-auth", Value: "true"},
	}
	if c.ClientTLS.CertFile == "" && !c.ClientTLS.Auto { // else clients are let in as they are
		plain := config.URLStrings(c.Listen.Client)
		settings = append(settings,
			config.Setting{Name: "listen-client-urls", Value: strings.Join(append(withTLS(c.Listen.Client), plain...), ",")},
			config.Setting{Name: "advertise-client-urls", Value: strings.Join(config.URLStrings(c.Advertise.Client), ",")},
			config.Setting{Name: "cert-file", Value: file(authority.ClientFile)},
			config.Setting{Name: "key-file", Value: file(authority.KeyFile)},
			config.Setting{Name: "trusted-ca-file", Value: file(authority.ClientsCAFile)},
			config.Setting{Name: "client-cert-auth", Value: "true"})
	}
	var faults []error
	a.changes, faults = c.Change(settings)
	return a, append(faults, a.unfit()...)
}

// unfit returns what members have agreed on that cannot go on beside an authority.
func (a *adoption) unfit() (faults []error) {
	peers := a.host.config.PeerTLS
	for option, given := range map[string]bool{
		"peer-cert-allowed-cn": len(peers.AllowedCNs) > 0, "peer-cert-allowed-hostname": len(peers.AllowedHostnames) > 0,
		"peer-client-cert-file": peers.ClientCertFile != "",
	} {
		if given {
			faults = append(faults, fmt.Errorf("%s: %s does not fit certificates that the cluster makes itself: take it out on all hosts, and restart their members one after the other",
				a.host.config.Origin(option), option))
		}
	}
	switch {
	case a.plain || a.own:
	case peers.CertFile == "" || peers.TrustedCAFile == "":
		faults = append(faults, errors.New("members do not check each other's certificates by an authority (peer-trusted-ca-file), so none can take its place; "+
			"give them certificates that they check first (docs/security.md)"))
	default:
		for _, file := range []string{peers.CertFile, peers.KeyFile, peers.TrustedCAFile} {
			if _, err := os.ReadFile(file); err != nil {
				faults = append(faults, fmt.Errorf("what members have shown each other so far goes on for a while, and cannot be read: %w; "+
					"a credential is there for the service alone: name its file instead, and restart the member", err))
			}
		}
	}
	slices.SortFunc(faults, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	return faults
}

// agree shows how the configuration is to be changed, and asks whether that may be done.
func (a *adoption) agree() error {
	if len(a.changes) == 0 {
		return nil
	}
	a.host.showReplacing(a.changes)
	return a.host.askLeave()
}

// before returns whom members and clients trust so far.
func (a *adoption) before() (authority.PreviousTrust, error) {
	b := authority.PreviousTrust{Plain: a.plain}
	if a.plain {
		return b, nil
	}
	var err error
	if b.Members, err = os.ReadFile(a.host.config.PeerTLS.TrustedCAFile); err != nil || !a.own {
		return b, err
	}
	b.Clients, err = a.host.read(filepath.Join(authority.TLSDirectory, authority.ClientsCAFile))
	return b, err
}

// take writes the certificates, so that the member goes on showing what it has shown so far, and
// changes the configuration. Each step may be repeated.
func (a *adoption) take(made *authority.Certificates) error {
	h := a.host
	present := &authority.Host{Files: h.files}
	if a.own {
		return present.Refresh(made, time.Now())
	}
	name, text := authority.PlaintextFile, []byte("The port for members speaks plain text, too, until all members are reached by TLS.\n")
	if !a.plain {
		name, text = authority.PreviousCertFile, nil
		for _, file := range []string{h.config.PeerTLS.CertFile, h.config.PeerTLS.KeyFile} {
			part, err := os.ReadFile(file)
			if err != nil {
				return err
			}
			text = append(append(text, part...), '\n')
		}
	}
	if err := h.files.Write(filepath.Join(authority.TLSDirectory, name), text); err != nil {
		return err
	}
	if err := present.Write(made); err != nil {
		return err
	}
	return h.rewrite(func(file []byte) []byte {
		return config.Rewrite(file, replacedComment, a.changes)
	})
}

// mayRestart refuses, before anything is changed, what would end in a restart while another member is down.
func (a *adoption) mayRestart(ctx context.Context, page string) error {
	if a.host.options.noStart || a.hasPage(ctx, page) {
		return nil
	}
	return a.othersAnswer(ctx)
}

// restart restarts the member, if it does not have in service yet what a page shows. The others
// have to be up: one is down at a time.
func (a *adoption) restart(ctx context.Context, page string) (done bool, err error) {
	h := a.host
	if a.hasPage(ctx, page) {
		return true, nil
	}
	if h.options.noStart {
		h.say("Restart the member now, and run this command once more.")
		return false, nil
	}
	if err := a.othersAnswer(ctx); err != nil {
		return false, err
	}
	h.say("Restarting the service.")
	limit := startLimit
	if a.lapsed {
		limit = majorityLimit
	}
	if err := h.options.service().await(ctx, limit, "restart"); err != nil && (!a.lapsed || !errors.Is(err, errStarting)) {
		return false, err
	}
	if !a.hasPage(ctx, page) {
		return false, errors.New("the member runs, and has not taken the certificates into service: does the unit read " + h.options.configFile + "?")
	}
	return true, nil
}

// planAdopt checks that the cluster of this host's member can get an authority, which this host
// then has.
func planAdopt(ctx context.Context, h *clusterHost) (faults []error) {
	a, faults := newAdoption(h)
	held, err := h.read(authority.KeysFile)
	if err != nil {
		return append(faults, err)
	}
	if a.own && held == nil && !h.options.newAuthority {
		faults = append(faults, errors.New(`this host does not hold the keys of its cluster's authority ("kvctl cluster authority" says who does); if they are lost, and no copy is left, --new-authority makes another one here`))
	}
	if !a.own && h.options.newAuthority {
		faults = append(faults, errors.New("--new-authority is for a cluster whose authority is lost, and this one has none"))
	}
	if h.options.retention != "" {
		faults = append(faults, fmt.Errorf("--%s is for a new cluster: the members of this one are there already, so put the option into the configuration of each", retentionOption))
	}
	if h.options.company != nil {
		faults = append(faults, errors.New("--ca-cert: have the company sign when all members have certificates of the cluster's authority (kvctl cluster certify)"))
	}
	if h.options.own != nil {
		faults = append(faults, errors.New("--cert: the members of this cluster are there already; give them certificates of their company by its configuration (docs/security.md)"))
	}
	all, err := h.neighbours(ctx)
	if err != nil {
		return append(faults, err)
	}
	h.adoption = a
	return append(faults, refuseEtcd(ctx, all)...)
}

// adopt makes an authority for the cluster of this host's member.
func (a *adoption) adopt(ctx context.Context) error {
	h := a.host
	if err := a.mayRestart(ctx, authorityPage); err != nil {
		return err
	}
	if err := a.agree(); err != nil {
		return err
	}
	if !a.hasPage(ctx, authorityPage) {
		if err := a.begin(); err != nil {
			return err
		}
	}
	if done, err := a.restart(ctx, authorityPage); err != nil || !done {
		return err
	}
	all, err := h.neighbours(ctx)
	if err != nil {
		return err
	}
	var addresses []string
	for _, text := range a.urls {
		if u, err := url.Parse(text); err == nil {
			addresses = append(addresses, u.Host)
		}
	}
	hosts, where := len(all)-1, "the hosts of the other members, one after the other"
	if hosts == 0 {
		hosts, where = 2, "each of the next two hosts"
	}
	token, _, err := authority.NewTokenStore(h.files).Create(addresses, invitationLife, hosts, time.Now())
	if err != nil {
		return err
	}
	h.say("This host holds the cluster's authority, and clients go on as before.\n\"kvctl cluster certificates\" here shows who has its certificates.\n"+
		"On %s, within an hour:\n\n  kvd cluster join %s\n", where, token)
	return nil
}

// begin makes the authority, and takes certificates from it.
func (a *adoption) begin() error {
	h := a.host
	before, err := a.before()
	if err != nil {
		return fmt.Errorf("whom members trust so far: %w", err)
	}
	if err := authority.CreateForMigration(h.files, before, time.Now()); err != nil {
		return err
	}
	signer, err := authority.Open(h.files)
	if err != nil {
		return err
	}
	key, _, err := h.ownKey()
	if err != nil {
		return err
	}
	made, err := signer.SignMember(key.Public(), authority.Identity{ID: h.member, Name: h.options.name, Hosts: a.hosts()})
	if err != nil {
		return err
	}
	if err := h.files.Write(filepath.Join(authority.TLSDirectory, authority.JoinCertFile), made.Peer); err != nil {
		return err
	}
	return a.take(made)
}

// hosts returns by which names and addresses the member is reached.
func (a *adoption) hosts() []string {
	return authority.HostsOf(member.Member{PeerURLs: a.urls, ClientURLs: config.URLStrings(a.host.config.Advertise.Client)})
}

// join has the member take certificates from the authority of its cluster.
func (a *adoption) join(ctx context.Context, j *joining) error {
	h := a.host
	if err := a.mayRestart(ctx, ownFilesPage); err != nil {
		return err
	}
	if len(a.changes) > 0 && !h.options.yes {
		if err := j.checkToken(ctx); err != nil {
			return err
		}
	}
	if err := a.agree(); err != nil {
		return err
	}
	guest, made, err := j.newGuest()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, h.options.wait)
	defer cancel()
	answer, err := j.ask(ctx, guest, nil, isSigned)
	if err != nil {
		return errors.Join(err, j.forgetKey(guest, made, err))
	}
	if err := a.take(answer.Certificates); err != nil {
		return fmt.Errorf("%w\n%s", err, safeToRepeat)
	}
	if done, err := a.restart(ctx, ownFilesPage); err != nil || !done {
		return err
	}
	guest.Serves = true
	if _, err := j.ask(ctx, guest, answer, isSigned); err != nil {
		return fmt.Errorf("%w\n%s", err, safeToRepeat)
	}
	h.say("This member has taken the cluster's certificates.")
	return nil
}
