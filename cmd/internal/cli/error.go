// Package cli holds the command-line code that kvd and kvctl share: exit codes, argument checks,
// help and output formats. It opens no files.
package cli

import (
	"errors"
	"fmt"
)

// These exit codes match those of etcdctl and etcdutl. Scripts use them to tell, for example, an
// invalid argument from an unreachable server.
const (
	ExitError         = 1   // the request was rejected, or the command line could not be parsed
	ExitBadConnection = 2   // no usable connection; also any failed lease query
	ExitInvalidInput  = 3   // invalid standard input for txn or watch
	ExitBadFeature    = 4   // an unsupported value for a known flag
	ExitInterrupted   = 5   // a stream or download was interrupted
	ExitIO            = 6   // the output could not be written
	ExitBadArgs       = 128 // invalid arguments
)

// Error is an error that carries the exit code of the process.
type Error struct {
	Code int
	Err  error  // nil if the error has already been printed
	Hint string // the remedy; shown only on a terminal
}

// Error implements error.
func (e *Error) Error() string {
	if e.Err == nil {
		return fmt.Sprintf("exit status %d", e.Code)
	}
	return e.Err.Error()
}

// Unwrap returns the error without its exit code.
func (e *Error) Unwrap() error { return e.Err }

// Fail wraps err with an exit code.
func Fail(code int, err error) error { return &Error{Code: code, Err: err} }

// Failf formats an error and wraps it with an exit code.
func Failf(code int, format string, args ...any) error {
	return &Error{Code: code, Err: fmt.Errorf(format, args...)}
}

// AsError returns the Error in err's chain. If there is none, it wraps err with ExitError.
func AsError(err error) *Error {
	e := &Error{Code: ExitError, Err: err}
	errors.As(err, &e)
	return e
}
