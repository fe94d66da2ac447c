// Package apierror defines the errors that kvd adds to etcd's API, and that its own clients recognize.
package apierror

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// ErrCorruptMember is the status of a read at a member that a CORRUPT alarm names. Clients try
// another member only after Unavailable. The text must not be etcd's, which etcd's Go client would
// convert to DataLoss.
var ErrCorruptMember = status.Error(codes.Unavailable, "this member serves no keys because it has a CORRUPT alarm")
