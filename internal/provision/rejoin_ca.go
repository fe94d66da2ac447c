package provision

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"

	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/pki"
	"kvd/internal/pki/admin"
	"kvd/internal/state/member"
)

// rejoinWithCA replaces a member of a cluster with the built-in CA, whose certificates carry the
// member ID. It uses the old certificate to obtain a join token, and then joins.
func rejoinWithCA(ctx context.Context, c *config.Config, r *rejoin, known []member.Member) error {
	if r.options.Delete {
		return errors.New("--delete is not supported with the built-in CA; delete the old data after it has been moved aside")
	}
	token, err := requestToken(ctx, c, r, known)
	if err != nil {
		return fmt.Errorf("nothing was changed: this cluster uses the built-in CA, and this host could not obtain a join token: %w\n"+
			"run 'kvctl cluster invite' on another host, and then 'echo TOKEN | kvd cluster join -' on this host", err)
	}
	r.old.Release()
	o := &Options{
		ConfigFile: c.File, NoStart: r.supervisor.isManual(), DryRun: r.options.DryRun, Wait: startTimeout, mode: modeRejoin,
		Yes: r.options.Yes, Given: func(string) bool { return false },
	}
	return Join(ctx, o, token, rejoinConsole{r})
}

// requestToken asks the other members for a join token. Without a member list, it tries the hosts
// of --endpoints on this member's peer port.
func requestToken(ctx context.Context, c *config.Config, r *rejoin, known []member.Member) (pki.Token, error) {
	if !describesMember(c) {
		return pki.Token{}, errors.New("the member is not configured by a configuration file alone")
	}
	client, err := daemon.NewPeerClient(c)
	if err != nil {
		return pki.Token{}, err
	}
	defer client.Close()
	var urls []string
	for _, m := range known {
		if m.ID != r.self.ID && !r.self.isAt(&m) {
			urls = append(urls, m.PeerURLs...)
		}
	}
	for _, host := range endpointHosts(r.options.Endpoints) {
		urls = append(urls, (&url.URL{Scheme: "https", Host: net.JoinHostPort(host, c.Advertise.Peer[0].Port())}).String())
	}
	var errs []error
	for _, u := range urls {
		limited, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
		token, err := admin.RequestToken(limited, client, u, startTimeout)
		cancel()
		if err == nil {
			return token, nil
		}
		errs = append(errs, err)
	}
	if errs == nil {
		return pki.Token{}, errors.New("its data names no other member")
	}
	return pki.Token{}, errors.Join(errs...)
}

// rejoinConsole is the Console of a join that "kvd member rejoin" runs.
type rejoinConsole struct{ *rejoin }

func (rejoinConsole) Interactive() bool { return false }

func (rejoinConsole) Prompt(string) (string, bool) { return "", false }

func (c rejoinConsole) Confirm() error { return c.confirm() }
