package main

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/provision"
)

const memberUsage = `"kvd member rejoin" replaces a member whose data is lost, corrupt, or left over
from before a recovery or restore. It removes the member from its cluster, stops
the service, adds the member again under a new ID, and moves its data aside. It
then enables and starts the service, and waits until the member has fetched the
data from the other members. It shows this plan and asks for confirmation first.

Run the command as root on the member's host. If it is interrupted, run it
again. It rejects a member that is running and healthy, and a change that would
cause quorum loss. If no packaged service runs the member, stop kvd first and
start it afterward.

With the built-in CA, the command needs the member's certificate. If the cluster
no longer accepts it, use "kvd cluster join".

Usage:
  kvd member rejoin [flags]

Flags:
      --cacert file      CA certificates for connecting to the other members
                         (default: those of this member's client port)
      --cert file        Client certificate for connecting to the other members
                         (default: the one used on this member's client port)
      --delete           Delete the old data instead of moving it aside
      --dry-run          Print the plan without changing anything
      --endpoints urls   Client URLs of other members (default: from the stored
                         member list, or from the members in initial-cluster)
  -h, --help             help for rejoin
      --key file         Private key of the client certificate
      --no-start         Do not stop or start the service
      --user string      NAME[:PASSWORD] to log in with; if the password is
                         omitted, it is read from KVD_PASSWORD
      --voter            Add the member as a voter, unless that would cause
                         quorum loss. By default it is added as a learner and
                         promoted once it has caught up
      --yes              Do not ask for confirmation

The command also accepts the daemon's flags; "kvd --help-all" lists them.
`

// parseRejoinOptions parses the command's own flags, and returns the remaining arguments, which are
// the daemon's flags. cobra cannot parse those, because etcd's flags may have a single dash and all
// their errors are reported at once.
func parseRejoinOptions(args []string) (o provision.RejoinOptions, rest []string, err error) {
	o.RetryFor = 30 * time.Second
	var endpoints string
	switches := map[string]*bool{
		"--dry-run":  &o.DryRun,
		"--yes":      &o.Yes,
		"--voter":    &o.Voter,
		"--delete":   &o.Delete,
		"--no-start": &o.NoStart,
	}
	values := map[string]*string{
		"--endpoints": &endpoints,
		"--user":      &o.User,
		"--cacert":    &o.CACert,
		"--cert":      &o.Cert,
		"--key":       &o.Key,
	}
	for i := 0; i < len(args); i++ {
		name, value, given := strings.Cut(args[i], "=")
		if s := switches[name]; s != nil {
			if given {
				return o, nil, fmt.Errorf("%s takes no value", name)
			}
			*s = true
			continue
		}
		v := values[name]
		switch {
		case v == nil:
			rest = append(rest, args[i])
			continue
		case !given && i+1 == len(args):
			return o, nil, fmt.Errorf("%s requires a value", name)
		case !given:
			i++
			value = args[i]
		}
		*v = value
	}
	for e := range strings.SplitSeq(endpoints, ",") {
		if e = strings.TrimSpace(e); e != "" {
			o.Endpoints = append(o.Endpoints, e)
		}
	}
	return o, rest, nil
}

func (t *tool) runMember(args []string, out, errs io.Writer) int {
	isRejoin := len(args) > 0 && args[0] == "rejoin"
	asksForGroupHelp := len(args) > 0 && isHelp(args[0])
	asksForRejoinHelp := isRejoin && len(args) > 1 && (args[1] == "--help" || args[1] == "-h")
	if asksForGroupHelp || asksForRejoinHelp {
		fmt.Fprint(out, memberUsage)
		return 0
	}
	if !isRejoin {
		fmt.Fprint(errs, memberUsage)
		return config.ExitStatus
	}
	o, rest, err := parseRejoinOptions(args[1:])
	if err != nil {
		fmt.Fprintln(errs, "kvd member rejoin:", err)
		return config.ExitStatus
	}
	c, err := config.LoadForTools(rest, config.EnvironWithout(apiclient.PasswordVariable), bounded.ReadConfig)
	switch {
	case errors.Is(err, config.ErrHelp):
		fmt.Fprint(out, memberUsage)
		return 0
	case err != nil:
		fmt.Fprintln(errs, err)
		return config.ExitStatus
	}
	ctx, stop := cli.InterruptContext()
	defer stop()
	ask := func() (bool, error) { return confirm(ctx, t.in, out) }
	if err := provision.Rejoin(ctx, c, o, console{out: out}, ask); err != nil {
		fmt.Fprintln(errs, "kvd member rejoin:", err)
		return 1
	}
	return 0
}
