package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/api/apierror"
	"kvd/internal/base/prose"
	"kvd/internal/base/shell"
	"kvd/internal/client/apiclient"
	"kvd/internal/doctor"
	"kvd/internal/health/remedy"
)

// errorHint is the hint that kvctl prints for an error from the cluster.
type errorHint struct {
	err  error
	hint remedy.Remedy
}

func errorHints() []errorHint {
	say, kvctl := remedy.New, remedy.Kvctl
	unknownOutcome := say("the request may still have been applied, so check before you retry; ",
		kvctl("endpoint health --cluster"), " shows whether the cluster has quorum")
	return []errorHint{
		{rpctypes.ErrNoSpace, say("the database has reached its quota; run ", kvctl("doctor"), " for the commands that free space")},
		{rpctypes.ErrCorrupt, say("the members' data is inconsistent; before changing anything, ", "run ", kvctl("doctor"),
			" for the steps that find the incorrect member")},
		{apierror.ErrCorruptMember, say("use another member in --endpoints; ", kvctl("doctor"), " shows how to repair this one")},
		{rpctypes.ErrCompacted, say("that revision has been compacted; use a newer one (", kvctl("get <key> -w fields"),
			" shows the current revision)")},
		{rpctypes.ErrFutureRev, say("that revision does not exist yet; ", kvctl("get <key> -w fields"), " shows the current revision")},
		{rpctypes.ErrLeaseNotFound, say("the lease has expired or was revoked, or the ID is not in hexadecimal; ", kvctl("lease list"),
			" shows the active leases")},
		{rpctypes.ErrRequestTooLarge, say("the request exceeds the server's max-request-bytes setting")},
		{rpctypes.ErrTooManyOps, say("the transaction exceeds the server's max-txn-ops setting")},
		{rpctypes.ErrNoLeader, say("the member has no leader, and an election requires a quorum; check the members with ",
			kvctl("endpoint status --cluster"))},
		{rpctypes.ErrUserEmpty, say("the cluster requires authentication; use --user or a client certificate")},
		{rpctypes.ErrPermissionDenied, say("the user's roles do not permit this request; ",
			"a user with the root role can grant the permission")},
		{rpctypes.ErrAuthFailed, say("check the user name and password given with --user")},
		{rpctypes.ErrInvalidAuthToken, say("the token has expired or belongs to another cluster; ",
			"log in with --user, or pass a new token to --auth-jwt-token")},
		{rpctypes.ErrAuthNotEnabled, say("authentication is disabled (", kvctl("auth status"), "); omit --user, or run ",
			kvctl("auth enable"))},
		{rpctypes.ErrRootUserNotExist, say("create the user first: ", kvctl("user add root"))},
		{rpctypes.ErrUserNotFound, say(kvctl("user list"), " shows the users")},
		{rpctypes.ErrUserAlreadyExist, say("to change the existing user, use ", kvctl("user passwd"), " or ", kvctl("user grant-role"))},
		{rpctypes.ErrRoleNotFound, say(kvctl("role list"), " shows the roles; ", kvctl("role add"), " creates one")},
		{rpctypes.ErrRoleAlreadyExist, say("to change the existing role, use ", kvctl("role grant-permission"))},
		{rpctypes.ErrRoleNotGranted, say(kvctl("user get"), " shows a user's roles")},
		{rpctypes.ErrPermissionNotGranted, say("specify exactly the key or range that was granted; ", kvctl("role get"),
			" shows the role's permissions")},
		{rpctypes.ErrInvalidAuthMgmt, say("the user root and its root role are required while authentication is enabled; run ",
			kvctl("auth disable"), " first")},
		{rpctypes.ErrNotLeader, say("only the leader can serve this request; list all members in --endpoints")},
		{rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner), say("the endpoint is a learner, which does not serve this request; ",
			"use a voting member in --endpoints (", kvctl("member list"), ")")},
		{rpctypes.ErrTimeout, unknownOutcome},
		{rpctypes.ErrTimeoutDueToLeaderFail, unknownOutcome},
		{rpctypes.ErrTimeoutDueToConnectionLost, unknownOutcome},
		{rpctypes.ErrUnhealthy, say("this change is unsafe because too few members have been connected for the last five seconds; ",
			"find the failed member with ", kvctl("endpoint health --cluster"), " and start it, or wait")},
		{rpctypes.ErrMemberNotEnoughStarted, say("a member was added but never started; start or remove it first (",
			kvctl("member list"), " shows it as unstarted)")},
		{rpctypes.ErrTooManyLearners, say("the cluster has reached its max-learners setting; promote or remove a learner first (",
			kvctl("member list"), ")")},
		{rpctypes.ErrMemberLearnerNotReady, say("the learner is down, has not caught up, or has too little memory or too small a quota; ",
			kvctl("doctor"), " shows which")},
		{rpctypes.ErrMemberNotLearner, say("the member is already a voting member")},
		{rpctypes.ErrMemberNotFound, say(kvctl("member list"),
			" shows the current members; a removed member must be added again as a new member")},
		{rpctypes.ErrPeerURLExist, say("another member uses that peer URL (", kvctl("member list"),
			"); to replace that member, remove it first")},
		{rpctypes.ErrMemberBadURLs, say("a peer URL must have the form http://host:port or https://host:port, without a path")},
		{rpctypes.ErrBadLeaderTransferee, say("only a voting member can become the leader (", kvctl("member list"), ")")},
		{rpctypes.ErrWrongDowngradeVersionFormat, say("specify the version in the form 3.6.0")},
		{rpctypes.ErrInvalidDowngradeTargetVersion, say("you can downgrade by only one minor version, for example from 3.7 to 3.6.0; ",
			"a cluster that kvd holds at the target version needs no downgrade")},
		{clientv3.ErrNoAvailableEndpoints, say("--endpoints is empty; check for an unset shell variable")},
		{rpctypes.ErrDowngradeInProcess, say("the downgrade lasts until all members run the older version; to stop it, run ",
			kvctl("downgrade cancel"))},
	}
}

// say renders advice for the user's shell. The parts are those of remedy.New.
func (p *program) say(parts ...any) string { return remedy.New(parts...).Render(p.shell, `"`) }

// kvctl renders a kvctl command that reaches the same cluster as the running one, in quotation marks.
func (p *program) kvctl(args string) string { return p.say(remedy.Kvctl(args)) }

// hint returns advice for the user about err, or "" if there is none. A timeout error does not
// carry its cause, so hint also examines the last warning that the client library logged.
func (s *session) hint(err error) string {
	return s.hintForTimeout(err, "command-timeout", s.Timeout)
}

// maintenanceHint is like hint, for a request that needs the root role at another member. The
// certificate of a member's host admits kvctl there, but names no user.
func (s *session) maintenanceHint(err error) string {
	if errors.Is(err, rpctypes.ErrUserNotFound) && s.globals.cert == "" {
		return "that member runs etcd or an older kvd, or its peer port is unreachable or lacks TLS; run the command on its host, " +
			"or use --endpoints and a certificate from \"kvctl client-certificate NAME --role=root\""
	}
	return s.hint(err)
}

// hintForTimeout is like hint, but names flag and its value limit as the timeout that applied.
func (s *session) hintForTimeout(err error, flag string, limit time.Duration) string {
	if u := s.Spec.Auth; errors.Is(err, rpctypes.ErrUserEmpty) && u != nil && u.Username != "" {
		return "the password for " + u.Username + " is empty, so kvctl did not log in; check for an unset shell variable"
	}
	if errors.Is(err, rpctypes.ErrUserEmpty) && s.UsesLocalSocket() {
		return fmt.Sprintf("the local socket identifies you as Unix user %d, which is not listed in the member's system-users setting; "+
			"run this command with sudo, or use --user", os.Geteuid())
	}
	if noURL, ok := errors.AsType[*url.Error](err); ok && noURL.Op == "parse" {
		err = rpctypes.ErrMemberBadURLs
	}
	for _, a := range errorHints() {
		// stream errors preserve only the text
		if errors.Is(err, a.err) || err != nil && strings.HasSuffix(err.Error(), "desc = "+a.err.Error()) {
			return s.say(a.hint)
		}
	}
	advice := s.connectionRemedy(err)
	if len(advice) == 0 && errors.Is(err, context.DeadlineExceeded) {
		return fmt.Sprintf("no response from %s within %v; run %s to find the cause, or increase --%s",
			s.endpointList(), limit, s.kvctl("doctor"), flag)
	}
	return s.say(advice)
}

// connectionRemedy returns the remedy for the failed connection behind err, or nil if none is known.
func (s *session) connectionRemedy(err error) remedy.Remedy {
	cause := s.LastWarning.String()
	if _, ok := errors.AsType[*net.OpError](err); ok { // kvctl dialed this connection without the client library
		cause = err.Error()
	}
	where := s.endpointList()
	issue := remedy.Command("kvctl client-certificate")
	switch {
	case s.hasExpiredCertificate && (cause != "" || errors.Is(err, context.DeadlineExceeded)):
		return remedy.New("replace the expired client certificate; with the built-in CA, run ", issue, " on a signer")
	case doctor.MissingPort.In(cause), doctor.UnknownPort.In(cause):
		return remedy.New("invalid endpoint in ", where,
			"; use host:port, http://host:port or https://host:port (the default port is 2379)")
	case strings.Contains(cause, apiclient.ErrSocketDenied.Error()):
		return remedy.New("only root and the kvd group can open the local socket (", filepath.Join(s.member.Dir, apiclient.SocketName),
			"); run this command with sudo, or use --endpoints and a certificate from ", issue)
	case doctor.Refused.In(cause):
		return remedy.New("nothing is listening at ", where, "; check that kvd is running there (", remedy.State(),
			") and that --endpoints is correct")
	case doctor.NoRoute.In(cause):
		return remedy.New("there is no route to ", where, "; check that the host is up, and that --endpoints is correct")
	case doctor.NoSuchHost.In(cause):
		return remedy.New("cannot resolve a host name in ", where, "; check --endpoints")
	case doctor.BadCertificate.In(cause):
		return remedy.New("TLS: check --cacert, --cert and --key (", cause, ")")
	case doctor.BadHandshake.In(cause):
		return remedy.New("the TLS handshake failed; if the server uses TLS, use --cacert and an https:// endpoint, otherwise use http://")
	case doctor.NotPlaintext.In(cause):
		return remedy.New("the server at ", where, " does not accept plaintext gRPC; ",
			"try https:// with --cacert, and use the client port (2379), not the peer port (2380)")
	}
	return nil
}

// suggestFlag adds the name of the most similar flag to an unknown-flag error.
func suggestFlag(cmd *cobra.Command, err error) error {
	var unknown *pflag.NotExistError
	if !errors.As(err, &unknown) {
		return err
	}
	wrong := unknown.GetSpecifiedName()
	if wrong == "prefix" && strings.Contains(cmd.Use, "prefix") {
		return fmt.Errorf("%w; give the prefix without a flag: %s PREFIX", err, cmd.CommandPath())
	}
	nearest := ""
	minDistance := max(2, len(wrong)/3) + 1
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if d := prose.Distance(wrong, f.Name); d < minDistance {
			nearest, minDistance = f.Name, d
		}
	})
	if nearest == "" || len(wrong) < 2 {
		return err
	}
	return fmt.Errorf("%w; did you mean --%s?", err, nearest)
}

// noteConnection records how the command reaches its cluster, for the commands that messages suggest. It must be
// called before fromEnvironment sets flags, because a command may not have both a flag and its variable.
func (p *program) noteConnection(fs *pflag.FlagSet) {
	selectors := []string{"endpoints", "discovery-srv", "discovery-srv-name"}
	p.shell.ClusterFlags = givenFlags(fs, append(selectors, contextFlag)...)
	p.shell.CredentialFlags = givenFlags(fs,
		"cacert", "cert", "key", "user", "insecure-transport", "insecure-discovery", "insecure-skip-tls-verify")
	for _, name := range selectors {
		for _, prefix := range envPrefixes {
			if value := p.getenv(envName(prefix, name)); value != "" {
				p.shell.Variables = append(p.shell.Variables, envName(prefix, name)+"="+shell.Quote(withoutUserinfo(value)))
			}
		}
	}
}

// givenFlags returns those of the named flags that are set, as shell words without a password.
func givenFlags(fs *pflag.FlagSet, names ...string) (words []string) {
	for _, name := range names {
		f := fs.Lookup(name)
		if f == nil || !f.Changed {
			continue
		}
		value := f.Value.String()
		if list, ok := f.Value.(pflag.SliceValue); ok {
			value = withoutUserinfo(strings.Join(list.GetSlice(), ","))
		}
		if name == "user" {
			value, _, _ = strings.Cut(value, ":")
		}
		words = append(words, "--"+name+"="+shell.Quote(value))
	}
	return words
}

// endpointList names the endpoints in a message.
func (s *session) endpointList() string { return withoutUserinfo(strings.Join(s.Spec.Endpoints, ", ")) }

// withoutUserinfo removes the names and passwords from a list of URLs. The client ignores them.
func withoutUserinfo(urls string) string {
	return regexp.MustCompile(`://[^/]*@`).ReplaceAllString(urls, "://")
}
