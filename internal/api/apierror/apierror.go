// Package apierror defines the errors that kvd adds to etcd's API, and that its own clients recognize.
package apierror

import (
	"slices"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/usage"
)

// ErrCorruptMember is the status of a read at a member that a CORRUPT alarm names. Clients try
// another member only after Unavailable. The text must not be etcd's, which etcd's Go client would
// convert to DataLoss.
var ErrCorruptMember = status.Error(codes.Unavailable, "this member serves no keys because it has a CORRUPT alarm")

// RoleLimit returns the status of a request that exceeds a role limit. A detail names the kind of the limit.
func RoleLimit(kind usage.Kind, message string) *status.Status {
	detail := &errdetails.QuotaFailure{Violations: []*errdetails.QuotaFailure_Violation{{QuotaId: string(kind)}}}
	s, _ := status.New(codes.ResourceExhausted, message).WithDetails(detail) // Such a detail can always be encoded.
	return s
}

// IsRateLimit reports whether a request has exceeded a role's limit on writes per second, and so can succeed later.
func IsRateLimit(err error) bool {
	s := status.Convert(err)
	isFromPreviousRelease := strings.HasPrefix(s.Message(), "etcdserver: the limit writes-per-second=") // 1.15.0 sends no detail.
	return isFromPreviousRelease || slices.ContainsFunc(s.Details(), func(detail any) bool {
		failure, _ := detail.(*errdetails.QuotaFailure)
		violations := failure.GetViolations()
		return len(violations) == 1 && usage.Kind(violations[0].GetQuotaId()) == usage.Writes
	})
}
