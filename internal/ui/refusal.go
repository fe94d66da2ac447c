package ui

import (
	"errors"
	"net/http"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"

	"kvd/internal/mvcc"
)

// refusal is what a visitor gets in place of an answer: one sentence, and the command that helps.
type refusal struct {
	status   int
	Problem  string `json:"problem"`
	Command  string `json:"command,omitempty"`
	Password bool   `json:"password,omitempty"` // a password is taken here
}

func (r *refusal) Error() string { return r.Problem }

const openCommand = "kvctl ui"

var (
	errMalformed = &refusal{status: http.StatusBadRequest, Problem: "The member does not understand this page's request: load the page again."}
	errLinkEnded = &refusal{
		status: http.StatusUnauthorized, Command: openCommand,
		Problem: "This link has been used or has expired: get a new one on the member's host.",
	}
	errNoLink = &refusal{
		status: http.StatusUnauthorized, Command: openCommand,
		Problem: "This address needs a link: get one on the member's host.",
	}
	errSessionEnded = &refusal{
		status: http.StatusUnauthorized, Command: openCommand,
		Problem: "Your session has ended: get a new link on the member's host.",
	}
	errSignIn = &refusal{
		status: http.StatusUnauthorized, Command: openCommand, Password: true,
		Problem: "Sign in as a user of the cluster, or get a link on the member's host.",
	}
	errPassword = &refusal{
		status: http.StatusUnauthorized, Command: "kvctl user passwd NAME", Password: true,
		Problem: "The name or the password is wrong: an administrator can set a new password.",
	}
	errDenied = &refusal{
		status: http.StatusForbidden, Command: "kvctl role grant-permission ROLE --prefix read PREFIX",
		Problem: "None of your roles may read these keys: an administrator can grant that.",
	}
	errCompacted = &refusal{
		status: http.StatusGone, Command: "kvctl get KEY --backup TARGET --at REVISION",
		Problem: "This revision has been compacted: only a backup still has it.",
	}
	errCorrupt = &refusal{
		status: http.StatusServiceUnavailable, Command: "kvd member rejoin",
		Problem: "This member shows no keys, as its data differs from the others': replace it, on its host.",
	}
)

// refusalOf returns what to tell a visitor of an error.
func refusalOf(err error) *refusal {
	var own *refusal
	switch {
	case errors.As(err, &own):
		return own
	case errors.Is(err, rpctypes.ErrGRPCPermissionDenied), errors.Is(err, rpctypes.ErrGRPCUserEmpty):
		return errDenied
	case errors.Is(err, rpctypes.ErrGRPCCorrupt):
		return errCorrupt
	case errors.Is(err, mvcc.ErrCompacted):
		return errCompacted
	}
	return &refusal{status: http.StatusServiceUnavailable, Problem: "The member cannot answer: " + status.Convert(err).Message() + ".", Command: "kvctl doctor"}
}
