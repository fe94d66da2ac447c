package provision

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"kvd/internal/client/apiclient"
	"kvd/internal/pki"
	"kvd/internal/pki/adminclient"
	"kvd/internal/state/member"
)

// This file holds the part of a migration that runs on the host that creates the CA.

// planMigration checks that this host can create a CA for the local member's cluster, and returns
// the task that does so.
func planMigration(ctx context.Context, s setup, hasKeys bool) (task, []error) {
	m, problems := newMigration(s)
	if m == nil {
		return task{}, problems
	}
	if m.managed && !hasKeys && !m.options.NewCA {
		problems = append(problems, errors.New(`this host does not hold the cluster's CA keys `+
			`("kvctl cluster authority" shows which members do); `+
			`if all copies are lost, --new-authority creates a new CA on this host`))
	}
	if !m.managed && m.options.NewCA {
		problems = append(problems, errors.New("--new-authority replaces a lost built-in CA, but this cluster does not use one"))
	}
	if m.options.Retention != "" {
		problems = append(problems, fmt.Errorf("--%s applies only to a new cluster; for an existing cluster, "+
			"set the option in each member's configuration", RetentionOption))
	}
	if m.options.parentCA != nil {
		problems = append(problems, errors.New("--ca-cert: migrate all members to the built-in CA first, "+
			"then sign it with the parent CA (kvctl cluster certify)"))
	}
	if !m.usesBuiltinCA() {
		problems = append(problems, errors.New("--cert applies only to a new cluster; "+
			"for an existing cluster, set the external certificates in each member's configuration (docs/guides/tls.md)"))
	}
	all, err := m.member.knownMembers(ctx)
	if err != nil {
		return task{}, append(problems, err)
	}
	return task{show: m.showCreate, act: m.create}, append(problems, rejectEtcdMembers(ctx, all)...)
}

func (m *migration) showCreate(ctx context.Context) (asks bool, err error) {
	if err := m.checkRestart(ctx, caEndpoint); err != nil {
		return false, err
	}
	return m.show(m.remainingSteps(ctx, caEndpoint, false)), nil
}

// create creates a CA for the local member's cluster and prints a join token for the other hosts.
func (m *migration) create(ctx context.Context) error {
	if err := m.checkRestart(ctx, caEndpoint); err != nil {
		return err
	}
	remaining := m.remainingSteps(ctx, caEndpoint, false)
	if !m.member.hasEndpoint(ctx, caEndpoint) {
		if err := m.createCA(); err != nil {
			return err
		}
	}
	if done, err := m.restart(ctx, caEndpoint); err != nil || !done {
		return err
	}
	all, err := m.member.knownMembers(ctx)
	if err != nil {
		return err
	}
	if len(all) == 1 && m.managed { // A member that was restored without flags is registered at localhost.
		if err := m.member.updatePeerURL(ctx, m.urls[0]); err != nil {
			return fmt.Errorf("update this member's peer URL to %s: %w", m.urls[0], err)
		}
	}
	var addresses []string
	for _, text := range m.urls {
		addresses = append(addresses, parseURL(text).Host)
	}
	hosts := len(all) - 1
	where := "the host of each other member, one at a time,"
	if hosts == 0 {
		hosts = 2
		where = "each of the next two hosts"
	}
	token, validity, err := m.offerToken(addresses, hosts)
	if err != nil {
		return err
	}
	m.reportIfSetUp(remaining)
	clients := "Clients are not affected. After the last host,\n" + `"kvctl cluster rotate --status" shows the remaining steps.`
	if m.options.NewCA {
		clients = `Give every client the new ca.crt at once; see "Lost CA keys" in the disaster recovery guide.`
	}
	m.Printf("This host now holds the cluster's CA. %s\n"+
		"\"kvctl cluster certificates\" on this host shows which members have migrated.\n"+
		"Run this on %s within %s:\n\n  %s\n", clients, where, validity, adminclient.JoinCommand(token.String()))
	return nil
}

// createCA creates the CA and installs certificates from it.
func (m *migration) createCA() error {
	before, err := m.previousTrust()
	if err != nil {
		return fmt.Errorf("read the currently trusted CAs: %w", err)
	}
	if err := pki.CreateForMigration(m.data.Files, before, time.Now()); err != nil {
		return err
	}
	signed, err := m.data.signForSelf(m.options.Name, m.hosts)
	if err != nil {
		return err
	}
	if err := m.data.writeTLS(pki.JoinCertFile, signed.Peer); err != nil {
		return err
	}
	return m.install(signed)
}

func (m *migration) showReissue(ctx context.Context) (asks bool, err error) {
	return m.show(append(steps{"issue this member's certificates"}, m.startSteps(ctx)...)), nil
}

// reissue replaces the lost certificates of a signer whose CA was created by a migration. Unlike
// creation.act, it keeps the member's client settings, and does not enable authentication.
func (m *migration) reissue(ctx context.Context) error {
	if err := m.data.prepare(ctx, m.service); err != nil {
		return err
	}
	signed, err := m.data.signForSelf(m.options.Name, m.hosts)
	if err != nil {
		return err
	}
	if err := m.install(signed); err != nil {
		return err
	}
	if m.supervisor.isManual() {
		m.askForStart()
		return nil
	}
	// There is no quorum until enough other members have certificates.
	if err := m.start(ctx, quorumTimeout); err != nil && !errors.Is(err, errStarting) {
		return err
	}
	m.Printf(`This member has new certificates. If other members have lost theirs too, ` +
		`run "kvctl cluster invite" here and "echo TOKEN | kvd cluster join -" there.`)
	return nil
}

// rejectEtcdMembers returns an error for each member that runs etcd, because etcd cannot take part
// in the migration. An unreachable member is not an error here; a later step requires it to be up.
func rejectEtcdMembers(ctx context.Context, all []member.Member) (problems []error) {
	for _, m := range all {
		for _, at := range m.ClientURLs {
			if statusAt(ctx, at+"/kvd/version", apiclient.DialTimeout, nil) == http.StatusNotFound {
				problems = append(problems, fmt.Errorf("member %s runs etcd, which cannot obtain certificates from the built-in CA; "+
					"replace it with kvd first (docs/guides/migrating-from-etcd.md)", m.Name))
				break
			}
		}
	}
	return problems
}
