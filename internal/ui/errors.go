package ui

import (
	"errors"
	"net/http"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api/apierror"
	"kvd/internal/base/shell"
	"kvd/internal/client/browse"
	"kvd/internal/state/mvcc"
)

// userError is an error response for the UI user: a description of the problem, and a command that
// helps.
type userError struct {
	status    int
	Problem   string `json:"problem"`
	Command   string `json:"command,omitempty"`
	Password  bool   `json:"password,omitempty"`  // this port accepts a password
	Uncertain bool   `json:"uncertain,omitempty"` // the request may have changed keys
}

func (e *userError) Error() string { return e.Problem }

// about returns a copy of the error whose command names the key in place of KEY. A key that cannot be
// pasted into a shell as an argument is left out.
func (e *userError) about(key browse.Key) *userError {
	named := *e
	text := string(key)
	printable := browse.EscapeLines(text) == text && !strings.ContainsAny(text, "\n\t")
	if printable && !strings.HasPrefix(text, "-") {
		named.Command = strings.Replace(e.Command, " KEY", " "+shell.Quote(text), 1)
	}
	return &named
}

const openCommand = "kvctl ui"

var (
	errMalformed = &userError{
		status:  http.StatusBadRequest,
		Problem: "The member could not parse the request. Reload the web UI.",
	}
	errLinkExpired = &userError{
		status: http.StatusUnauthorized, Command: openCommand,
		Problem: "This link has been used or has expired. Get a new link on the member's host.",
	}
	errNoLink = &userError{
		status: http.StatusUnauthorized, Command: openCommand,
		Problem: "This address requires a sign-in link. Get one on the member's host.",
	}
	errSessionExpired = &userError{
		status: http.StatusUnauthorized, Command: openCommand,
		Problem: "Your session has ended. Get a new link on the member's host.",
	}
	errSignIn = &userError{
		status: http.StatusUnauthorized, Command: openCommand, Password: true,
		Problem: "Sign in as a cluster user, or get a sign-in link on the member's host.",
	}
	errPassword = &userError{
		status: http.StatusUnauthorized, Command: "kvctl user passwd NAME", Password: true,
		Problem: "The user name or password is incorrect. An administrator can set a new password.",
	}
	errDenied = &userError{
		status: http.StatusForbidden, Command: "kvctl role grant-permission ROLE --prefix read PREFIX",
		Problem: "None of your roles can read these keys. Read permission is required, which an administrator can grant.",
	}
	errNotJoined = &userError{
		status: http.StatusServiceUnavailable, Command: "kvctl status",
		Problem: "This member has not joined its cluster yet. Use the web UI of another member, or try again later.",
	}
	errNotCaughtUp = &userError{
		status: http.StatusServiceUnavailable, Command: "kvctl doctor",
		Problem: "This member has not caught up with its cluster since it started. " +
			"Use the web UI of another member, or try again later.",
	}
	errCompacted = &userError{
		status: http.StatusGone, Command: "kvctl get KEY --backup TARGET --at REVISION",
		Problem: "This revision has been compacted. You can read it only from a backup.",
	}
	errCorrupt = &userError{
		status: http.StatusServiceUnavailable, Command: "kvctl doctor",
		Problem: "This member does not serve keys because its data differs from the other members' data. " +
			"Use the web UI of another member. This command shows how to repair this one.",
	}
)

// writeError converts the error of a transaction to the response that the UI user sees.
func writeError(err error) *userError {
	cause := browse.EscapeLines(strings.TrimPrefix(status.Convert(err).Message(), "etcdserver: "))
	switch code := status.Code(err); {
	case errors.Is(err, rpctypes.ErrGRPCLeaseNotFound):
		return &userError{status: http.StatusGone, Problem: "The key was not restored, because its lease has ended."}
	case code == codes.PermissionDenied:
		return errNoWrite
	case code == codes.ResourceExhausted, code == codes.InvalidArgument, code == codes.FailedPrecondition:
		return &userError{status: http.StatusUnprocessableEntity, Problem: "The change was rejected: " + cause + "."}
	}
	return &userError{
		status: http.StatusServiceUnavailable, Command: "kvctl doctor", Uncertain: true,
		Problem: "The change may or may not have been applied: " + cause + ". Check the key before you try again.",
	}
}

// toUserError converts an error to the response that the UI user sees.
func toUserError(err error) *userError {
	var own *userError
	switch {
	case errors.As(err, &own):
		return own
	case errors.Is(err, browse.ErrDenied),
		errors.Is(err, rpctypes.ErrGRPCPermissionDenied),
		errors.Is(err, rpctypes.ErrGRPCUserEmpty):
		return errDenied
	case errors.Is(err, browse.ErrNoKey):
		return errNoKey
	case errors.Is(err, apierror.ErrCorruptMember):
		return errCorrupt
	case errors.Is(err, mvcc.ErrCompacted):
		return errCompacted
	}
	return &userError{
		status:  http.StatusServiceUnavailable,
		Problem: "The request failed: " + status.Convert(err).Message() + ".",
		Command: "kvctl doctor",
	}
}
