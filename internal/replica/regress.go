package replica

import (
	"errors"
	"fmt"
	"strings"
)

// A restart does not help against these errors. The member must be replaced. See logGuard.
var (
	// ErrLogRegressed means that this member's WAL lacks entries that the member has acknowledged.
	ErrLogRegressed = errors.New("this member's WAL has lost acknowledged entries")
	// ErrDiverged means that a quorum follows a leader that lacks entries of this member.
	ErrDiverged = errors.New("this member's data has diverged from the cluster's")
)

// regression is the panic value that signals one of these errors while raft handles a message. See
// catchRegression.
type regression struct{ err error }

// withRemedy adds the likely cause and the remedy to ErrLogRegressed or ErrDiverged.
func withRemedy(err error) error {
	if errors.Is(err, ErrDiverged) {
		return fmt.Errorf("%w; either the other hosts were rolled back to an earlier state, or a restore did not include all hosts; "+
			"to keep the other members' data, replace this member with 'kvd member rejoin'; "+
			"to keep this member's data, stop the other members and run 'kvd cluster recover' on this host", err)
	}
	return fmt.Errorf("%w; either the disk lost synced writes, or the data directory was replaced with an old copy; "+
		"continuing could undo acknowledged writes, so replace the member with 'kvd member rejoin', or remove it and add it again", err)
}

// Error makes the panic readable if it is not recovered.
func (r regression) Error() string { return r.err.Error() }

func (r regression) Unwrap() error { return r.err }

const logTooShort = "the cluster has committed entry %d, which this member acknowledged, but its log ends at %d"

// regressions maps the format prefixes of raft's panics about lost entries to messages for
// operators.
var regressions = []struct{ raft, words string }{
	{"tocommit(%d) is out of range", logTooShort},
	{"%x state.commit %d is out of range", "member %x has committed entry %d, but its log contains only entries %d to %d"},
}

// regressionOf returns the regression for one of raft's panics, if the format is listed in
// regressions.
func regressionOf(format string, v []any) (regression, bool) {
	for _, r := range regressions {
		if strings.HasPrefix(format, r.raft) {
			return regression{withRemedy(fmt.Errorf("%w: %s", ErrLogRegressed, fmt.Sprintf(r.words, v...)))}, true
		}
	}
	return regression{}, false
}

// catchRegression calls run and converts a regression panic into an error. Other panics propagate.
func catchRegression(run func() error) (err error) {
	defer func() {
		switch p := recover().(type) {
		case nil:
		case regression:
			err = p.err
		default:
			panic(p)
		}
	}()
	return run()
}
