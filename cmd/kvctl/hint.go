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
	"slices"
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
)

// errorHints maps errors returned by the cluster to the hints that kvctl prints for them.
var errorHints = []struct {
	err  error
	hint string
}{
	{rpctypes.ErrNoSpace, "the database has reached its quota; run \"kvctl doctor\" for the commands that free space"},
	{
		rpctypes.ErrCorrupt,
		"the members' data is inconsistent; before changing anything, " +
			"run \"kvctl doctor\" for the steps that find the incorrect member",
	},
	{apierror.ErrCorruptMember, "use another member in --endpoints; \"kvctl doctor\" shows how to repair this one"},
	{rpctypes.ErrCompacted, "that revision has been compacted; use a newer one (\"kvctl get <key> -w fields\" shows the current revision)"},
	{rpctypes.ErrFutureRev, "that revision does not exist yet; \"kvctl get <key> -w fields\" shows the current revision"},
	{
		rpctypes.ErrLeaseNotFound,
		"the lease has expired or was revoked, or the ID is not in hexadecimal; \"kvctl lease list\" shows the active leases",
	},
	{rpctypes.ErrRequestTooLarge, "the request exceeds the server's max-request-bytes setting"},
	{rpctypes.ErrTooManyOps, "the transaction exceeds the server's max-txn-ops setting"},
	{
		rpctypes.ErrNoLeader,
		"the member has no leader, and an election requires a quorum; check the members with \"kvctl endpoint status --cluster\"",
	},
	{rpctypes.ErrUserEmpty, "the cluster requires authentication; use --user or a client certificate"},
	{rpctypes.ErrPermissionDenied, "the user's roles do not permit this request; a user with the root role can grant the permission"},
	{rpctypes.ErrAuthFailed, "check the user name and password given with --user"},
	{
		rpctypes.ErrInvalidAuthToken,
		"the token has expired or belongs to another cluster; log in with --user, or pass a new token to --auth-jwt-token",
	},
	{rpctypes.ErrAuthNotEnabled, "authentication is disabled (\"kvctl auth status\"); omit --user, or run \"kvctl auth enable\""},
	{rpctypes.ErrRootUserNotExist, "create the user first: kvctl user add root"},
	{rpctypes.ErrUserNotFound, "\"kvctl user list\" shows the users"},
	{rpctypes.ErrUserAlreadyExist, "to change the existing user, use \"kvctl user passwd\" or \"kvctl user grant-role\""},
	{rpctypes.ErrRoleNotFound, "\"kvctl role list\" shows the roles; \"kvctl role add\" creates one"},
	{rpctypes.ErrRoleAlreadyExist, "to change the existing role, use \"kvctl role grant-permission\""},
	{rpctypes.ErrRoleNotGranted, "\"kvctl user get\" shows a user's roles"},
	{
		rpctypes.ErrPermissionNotGranted,
		"specify exactly the key or range that was granted; \"kvctl role get\" shows the role's permissions",
	},
	{
		rpctypes.ErrInvalidAuthMgmt,
		"the user root and its root role are required while authentication is enabled; run \"kvctl auth disable\" first",
	},
	{rpctypes.ErrNotLeader, "only the leader can serve this request; list all members in --endpoints"},
	{
		rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner),
		"the endpoint is a learner, which does not serve this request; " +
			"use a voting member in --endpoints (\"kvctl member list\")",
	},
	{rpctypes.ErrTimeout, unknownOutcome},
	{rpctypes.ErrTimeoutDueToLeaderFail, unknownOutcome},
	{rpctypes.ErrTimeoutDueToConnectionLost, unknownOutcome},

	{
		rpctypes.ErrUnhealthy,
		"this change is unsafe because too few members have been connected for the last five seconds; " +
			"find the failed member with \"kvctl endpoint health --cluster\" and start it, or wait",
	},
	{
		rpctypes.ErrMemberNotEnoughStarted,
		"a member was added but never started; start or remove it first (\"kvctl member list\" shows it as unstarted)",
	},
	{
		rpctypes.ErrTooManyLearners,
		"the cluster has reached its max-learners setting; promote or remove a learner first (\"kvctl member list\")",
	},
	{
		rpctypes.ErrMemberLearnerNotReady,
		"the learner is down, has not caught up, or has too little memory or too small a quota; \"kvctl doctor\" shows which",
	},
	{rpctypes.ErrMemberNotLearner, "the member is already a voting member"},
	{rpctypes.ErrMemberNotFound, "\"kvctl member list\" shows the current members; a removed member must be added again as a new member"},
	{rpctypes.ErrPeerURLExist, "another member uses that peer URL (\"kvctl member list\"); to replace that member, remove it first"},
	{rpctypes.ErrMemberBadURLs, "a peer URL must have the form http://host:port or https://host:port, without a path"},
	{rpctypes.ErrBadLeaderTransferee, "only a voting member can become the leader (\"kvctl member list\")"},
	{rpctypes.ErrWrongDowngradeVersionFormat, "specify the version in the form 3.6.0"},
	{
		rpctypes.ErrInvalidDowngradeTargetVersion,
		"you can downgrade by only one minor version, for example from 3.7 to 3.6.0; " +
			"a cluster that kvd holds at the target version needs no downgrade",
	},
	{clientv3.ErrNoAvailableEndpoints, "--endpoints is empty; check for an unset shell variable"},
	{
		rpctypes.ErrDowngradeInProcess,
		"the downgrade lasts until all members run the older version; to stop it, run \"kvctl downgrade cancel\"",
	},
}

const unknownOutcome = "the request may still have been applied, so check before you retry; " +
	"\"kvctl endpoint health --cluster\" shows whether the cluster has quorum"

// hint returns advice for the user about err, or "" if there is none. A timeout error does not
// carry its cause, so hint also examines the last warning that the client library logged.
func (s *session) hint(err error) string {
	return s.hintForTimeout(err, "command-timeout", s.Timeout)
}

// maintenanceHint is like hint, for a request that needs the root role at another member. The
// certificate of a member's host admits kvctl there, but names no user.
func (s *session) maintenanceHint(err error) string {
	if errors.Is(err, rpctypes.ErrUserNotFound) && s.globals.cert == "" {
		return "only this host's member accepts you as root; run the command without --cluster on each member's host, " +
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
	for _, a := range errorHints {
		// stream errors preserve only the text
		if errors.Is(err, a.err) || err != nil && strings.HasSuffix(err.Error(), "desc = "+a.err.Error()) {
			return a.hint
		}
	}
	cause := s.LastWarning.String()
	if _, ok := errors.AsType[*net.OpError](err); ok { // kvctl dialed this connection without the client library
		cause = err.Error()
	}
	where := strings.Join(s.Spec.Endpoints, ", ")
	switch {
	case s.hasExpiredCertificate && (cause != "" || errors.Is(err, context.DeadlineExceeded)):
		return "replace the expired client certificate; with the built-in CA, run \"kvctl client-certificate\" on a signer"
	case strings.Contains(cause, "missing port in address"), strings.Contains(cause, "unknown port"):
		return fmt.Sprintf("invalid endpoint in %s; use host:port, http://host:port or https://host:port (the default port is 2379)", where)
	case strings.Contains(cause, apiclient.ErrSocketDenied.Error()):
		return fmt.Sprintf("only root and the kvd group can open the local socket (%s); "+
			"run this command with sudo, or use --endpoints and a certificate from \"kvctl client-certificate\"",
			filepath.Join(s.member.Dir, apiclient.SocketName))
	case strings.Contains(cause, "connection refused"):
		return fmt.Sprintf("nothing is listening at %s; "+
			"check that kvd is running there (systemctl status kvd) and that --endpoints is correct", where)
	case strings.Contains(cause, "no such host"):
		return fmt.Sprintf("cannot resolve a host name in %s; check --endpoints", where)
	case strings.Contains(cause, "certificate"):
		return "TLS: check --cacert, --cert and --key (" + cause + ")"
	case strings.Contains(cause, "handshake"):
		return "the TLS handshake failed; if the server uses TLS, use --cacert and an https:// endpoint, otherwise use http://"
	case strings.Contains(cause, "error reading server preface"):
		return fmt.Sprintf("the server at %s does not accept plaintext gRPC; "+
			"try https:// with --cacert, and use the client port (2379), not the peer port (2380)", where)
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Sprintf("no response from %s within %v; run \"kvctl doctor\" to find the cause, or increase --%s", where, limit, flag)
	}
	return ""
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

// connectionWords are the shell words that make a suggested command reach the same cluster, as the
// same user, as the running command. They contain no password or token.
type connectionWords struct {
	variables []string // select the cluster, and may have been set for this command only
	flags     []string
}

// clusterFlags are the global flags that select a cluster.
var clusterFlags = []string{"endpoints", "discovery-srv", "discovery-srv-name"}

// connectionWordsOf must be called before fromEnvironment sets flags, because a command may not have
// both a flag and its variable.
func connectionWordsOf(fs *pflag.FlagSet, getenv func(string) string) (w connectionWords) {
	for _, name := range slices.Concat(clusterFlags, []string{
		contextFlag, "cacert", "cert", "key", "user", "insecure-transport", "insecure-discovery", "insecure-skip-tls-verify",
	}) {
		f := fs.Lookup(name)
		if f == nil || !f.Changed {
			continue
		}
		value := f.Value.String()
		if list, ok := f.Value.(pflag.SliceValue); ok {
			value = strings.Join(list.GetSlice(), ",")
		}
		if name == "user" {
			value, _, _ = strings.Cut(value, ":")
		}
		w.flags = append(w.flags, "--"+name+"="+shell.Quote(value))
	}
	for _, name := range clusterFlags {
		for _, prefix := range envPrefixes {
			if value := getenv(envName(prefix, name)); value != "" {
				w.variables = append(w.variables, envName(prefix, name)+"="+shell.Quote(value))
				break
			}
		}
	}
	return w
}

// addTo inserts the words into each kvctl command in a message. A command keeps the flags that it has.
func (w connectionWords) addTo(message string) string {
	var out strings.Builder
	done := 0
	for _, at := range regexp.MustCompile(`(?:^|["'\s])(kvctl) ([a-z-]+)`).FindAllStringSubmatchIndex(message, -1) {
		start := at[2]
		end := at[3]
		name := message[at[4]:at[5]]
		isLocal := strings.HasSuffix(message[:start], "sudo ") || slices.Contains([]string{"options", "ui", "client-certificate"}, name)
		isSubject := message[:start] == "Error: " // as in "kvctl defrag takes no arguments"
		// The flags would send "kvctl defrag on each member's host" to the same member every time.
		namesHost := regexp.MustCompile(`^[a-z -]*"? on `).MatchString(message[end:])
		if isLocal || isSubject || namesHost || commandOf([]string{name}) == "" {
			continue
		}
		command, _, _ := strings.Cut(message[end:], "kvctl ")
		command, _, _ = strings.Cut(command, `"`)
		var words []string
		if !strings.Contains(command, " --endpoints") {
			words = slices.Clone(w.variables)
		}
		words = append(words, "kvctl")
		for _, flag := range w.flags {
			if name, _, _ := strings.Cut(flag, "="); !strings.Contains(command, " "+name+"=") && !strings.Contains(command, " "+name+" ") {
				words = append(words, flag)
			}
		}
		out.WriteString(message[done:start] + strings.Join(words, " "))
		done = end
	}
	return out.String() + message[done:]
}
