package api

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/credential"
	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
)

// Errors for requests that are rejected before they reach the replica. The codes and texts are
// etcd's, because clients compare both.
var (
	errEmptyKey         = rpctypes.ErrGRPCEmptyKey
	errNoOperation      = rpctypes.ErrGRPCKeyNotFound // etcd's error for an empty operation
	errValueGiven       = rpctypes.ErrGRPCValueProvided
	errLeaseGiven       = rpctypes.ErrGRPCLeaseProvided
	errTooManyOps       = rpctypes.ErrGRPCTooManyOps
	errDuplicateKey     = rpctypes.ErrGRPCDuplicateKey
	errSortOption       = rpctypes.ErrGRPCInvalidSortOption
	errClientVersion    = rpctypes.ErrGRPCInvalidClientAPIVersion
	errPermissionDenied = rpctypes.ErrGRPCPermissionDenied
	errTooMany          = rpctypes.ErrGRPCRequestTooManyRequests
	errNoSpace          = rpctypes.ErrGRPCNoSpace
	errNoLeader         = rpctypes.ErrGRPCNoLeader
	errNotLeader        = rpctypes.ErrGRPCNotLeader
	errStopped          = rpctypes.ErrGRPCStopped
	errWatchCanceled    = rpctypes.ErrGRPCWatchCanceled
	errBadTransferee    = rpctypes.ErrGRPCBadLeaderTransferee
	errBadURLs          = rpctypes.ErrGRPCMemberBadURLs
	errLearner          = rpctypes.ErrGRPCNotSupportedForLearner
	errCorruptCluster   = rpctypes.ErrGRPCCorrupt
	errVersionFormat    = rpctypes.ErrGRPCWrongDowngradeVersionFormat
	errVersionTarget    = rpctypes.ErrGRPCInvalidDowngradeTargetVersion
	errVersionUnknown   = rpctypes.ErrGRPCClusterVersionUnavailable
	errDowngradeRunning = rpctypes.ErrGRPCDowngradeInProcess
	errUnknownMethod    = status.Error(codes.Unknown, "etcdserver: unknown method")
	errInvalidToken     = rpctypes.ErrGRPCInvalidAuthToken
	errStreamSort       = status.Error(codes.Unimplemented, "RangeStream does not support custom sort orders")
	errStreamFilter     = status.Error(codes.Unimplemented, "RangeStream does not support revision filters")
)

var errNoToken = errors.New("cannot forward the request to the leader: the client sent no token, " +
	"and this member cannot issue one for the root user; send the request to the leader, " +
	"for example by running the command on its host")

// errorTable maps the errors of lower-level packages to status codes and texts. Any other error
// becomes Unknown and keeps its text. Three entries use Unknown although etcd's own table assigns
// them a code, because etcd also sends them as Unknown.
var errorTable = []struct {
	is   error
	wire error
}{
	{mvcc.ErrCompacted, rpctypes.ErrGRPCCompacted},
	{mvcc.ErrFuture, rpctypes.ErrGRPCFutureRev},
	{lease.ErrNotFound, rpctypes.ErrGRPCLeaseNotFound},
	{lease.ErrExists, rpctypes.ErrGRPCLeaseExist},
	{lease.ErrTooLarge, rpctypes.ErrGRPCLeaseTTLTooLarge},
	{state.ErrKeyNotFound, rpctypes.ErrGRPCKeyNotFound},
	{state.ErrNoSpace, rpctypes.ErrGRPCNoSpace},
	{state.ErrCorrupt, rpctypes.ErrGRPCCorrupt},
	{replica.ErrStopped, rpctypes.ErrGRPCStopped},
	{replica.ErrTooManyRequests, status.Error(codes.Unknown, "etcdserver: too many requests")},
	{replica.ErrTooLarge, rpctypes.ErrGRPCRequestTooLarge},
	{replica.ErrTimeout, rpctypes.ErrGRPCTimeout},
	{replica.ErrTimeoutLeaderFailed, rpctypes.ErrGRPCTimeoutDueToLeaderFail},
	{replica.ErrTimeoutConnection, rpctypes.ErrGRPCTimeoutDueToConnectionLost},
	{replica.ErrTimeoutApply, rpctypes.ErrGRPCTimeoutWaitAppliedIndex},
	{replica.ErrTimeoutTransfer, status.Error(codes.Unknown, "etcdserver: request timed out, leader transfer took too long")},
	{replica.ErrLeaderChanged, rpctypes.ErrGRPCLeaderChanged},
	{replica.ErrNotLeader, rpctypes.ErrGRPCNotLeader},
	{member.ErrRemoved, rpctypes.ErrGRPCMemberNotFound},
	{member.ErrNotFound, rpctypes.ErrGRPCMemberNotFound},
	{member.ErrExists, rpctypes.ErrGRPCMemberExist},
	{member.ErrURLExists, rpctypes.ErrGRPCPeerURLExist},
	{member.ErrNotLearner, rpctypes.ErrGRPCMemberNotLearner},
	{member.ErrTooManyLearners, rpctypes.ErrGRPCTooManyLearners},
	{member.ErrNotEnoughStarted, status.Error(codes.Unknown, "etcdserver: re-configuration failed due to not enough started members")},
	{member.ErrUnhealthy, rpctypes.ErrGRPCUnhealthy},
	{peer.ErrNotReady, rpctypes.ErrGRPCLearnerNotReady},
	{auth.ErrNotEnabled, rpctypes.ErrGRPCAuthNotEnabled},
	{auth.ErrRootUserMissing, rpctypes.ErrGRPCRootUserNotExist},
	{auth.ErrRootRoleMissing, rpctypes.ErrGRPCRootRoleNotExist},
	{auth.ErrUserExists, rpctypes.ErrGRPCUserAlreadyExist},
	{auth.ErrUserEmpty, rpctypes.ErrGRPCUserEmpty},
	{auth.ErrUserNotFound, rpctypes.ErrGRPCUserNotFound},
	{auth.ErrRoleExists, rpctypes.ErrGRPCRoleAlreadyExist},
	{auth.ErrRoleNotFound, rpctypes.ErrGRPCRoleNotFound},
	{auth.ErrRoleEmpty, rpctypes.ErrGRPCRoleEmpty},
	{auth.ErrPermissionNotGiven, rpctypes.ErrGRPCPermissionNotGiven},
	{auth.ErrRoleNotGranted, rpctypes.ErrGRPCRoleNotGranted},
	{auth.ErrPermissionNotGranted, rpctypes.ErrGRPCPermissionNotGranted},
	{auth.ErrManagement, rpctypes.ErrGRPCInvalidAuthMgmt},
	{auth.ErrDenied, rpctypes.ErrGRPCPermissionDenied},
	{auth.ErrOldRevision, rpctypes.ErrGRPCAuthOldRevision},
	{auth.ErrFailed, rpctypes.ErrGRPCAuthFailed},
	{auth.ErrNoPassword, status.Error(codes.Unknown, "auth: authentication failed, password was given for no password user")},
	{auth.ErrNameTooLong, status.Error(codes.InvalidArgument, "etcdserver: the name of a user or role is longer than 32768 bytes")},
	// etcd's client logs in whenever it reopens a watch stream, and retries only after Unavailable.
	{credential.ErrBusy, status.Error(codes.Unavailable, "etcdserver: "+credential.ErrBusy.Error())},
}

// toStatus converts an error to the form that is sent to the client. Context errors are left for
// the transport to convert.
func toStatus(err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return unwrapContextError(err)
	}
	// Match only a status itself, not an error that wraps one.
	if _, ok := err.(interface{ GRPCStatus() *status.Status }); ok {
		return err
	}
	for _, entry := range errorTable {
		if errors.Is(err, entry.is) {
			return entry.wire
		}
	}
	return status.Error(codes.Unknown, err.Error())
}

// unwrapContextError returns the bare context error, because clients see its text and etcd adds no
// prefix to it.
func unwrapContextError(err error) error {
	if errors.Is(err, context.DeadlineExceeded) {
		return context.DeadlineExceeded
	}
	return context.Canceled
}

// withoutCode replaces an error's status code with Unknown, as etcd does for the Lock and Election
// services. Context errors and errStopped keep their codes.
func withoutCode(err error) error {
	if err == nil || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) || errors.Is(err, errStopped) {
		return err
	}
	return status.Error(codes.Unknown, status.Convert(toStatus(err)).Message())
}

// codeOf returns the code under which the metrics and the log record the result of a call.
func codeOf(err error) codes.Code {
	if code := status.Code(err); code != codes.Unknown {
		return code
	}
	return status.FromContextError(err).Code()
}
