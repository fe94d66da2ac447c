package main

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/cmd/internal/cli"
	"kvd/internal/doctor"
)

// survey collects the status of all members.
func (s *session) survey(ctx context.Context, client *doctor.Client) (*doctor.Cluster, error) {
	v, err := doctor.Survey(ctx, client)
	var dialErr *cli.Error
	switch {
	case ctx.Err() != nil: // members that had not yet responded would be shown as down
		return nil, cli.Failf(cli.ExitInterrupted, "interrupted")
	case errors.As(err, &dialErr):
		return nil, s.explainLogin(ctx, dialErr)
	case err != nil:
		return nil, s.clusterError(cli.ExitError, err)
	}
	return v, nil
}

// explainLogin adds the likely cause to the error if a login timed out or found no leader although
// an endpoint is reachable.
func (s *session) explainLogin(ctx context.Context, failed *cli.Error) error {
	if !s.LogsIn() || !doctor.IsTimeout(failed) && !errors.Is(failed, rpctypes.ErrNoLeader) {
		return failed
	}
	if !s.AnyReachable(ctx) {
		return failed
	}
	err := fmt.Errorf("%w: logging in needs a quorum and an endpoint that can write; to avoid the login, "+
		"run \"sudo kvctl status\" on a member's host without --user and --endpoints, which uses the local socket", failed.Err)
	return &cli.Error{Code: failed.Code, Hint: failed.Hint, Err: err}
}
