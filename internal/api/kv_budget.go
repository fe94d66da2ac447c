package api

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api/admission"
	"kvd/internal/transport/rpc"
)

// Remedies for a response that exceeds the range budget.
const (
	readAdvice  = "set a limit on the request, or use RangeStream"
	writeAdvice = "nothing was written; request fewer values at once, or omit prev_kv"
)

// reserve returns an empty reservation for a response, or nil if the budget has no limit.
func (ms *meters) reserve(ctx context.Context, a *account) *admission.Reservation {
	if !ms.budget.Limited() {
		return nil
	}
	sent, encoded := rpc.Sent(ctx)
	if encoded {
		return ms.budget.ReserveEncoded(&a.Account, sent)
	}
	return ms.budget.Reserve(&a.Account, sent)
}

// reject counts an admission.NoMemoryError and converts it to a status. It returns other errors
// unchanged. A response that can never fit gets ResourceExhausted, which etcd's client does not
// retry. A request that timed out waiting for memory gets the code in the parameter "transient".
func (ms *meters) reject(err error, transient codes.Code, advice string) error {
	var e *admission.NoMemoryError
	if !errors.As(err, &e) {
		return err
	}
	ms.budget.CountRejection()
	if e.Permanent() {
		return status.Errorf(codes.ResourceExhausted, "etcdserver: %v; %s", e, advice)
	}
	return status.Errorf(transient, "etcdserver: %v; the request was not executed and may be retried", e)
}
