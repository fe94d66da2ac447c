package logging

import (
	"testing"
	"time"

	"kvd/internal/testkit"
)

// closeLog flushes and closes a logger whose outputs work, however slow they are. Close alone waits
// only as long as an exiting process may.
func closeLog(t testing.TB, log *Logger) {
	t.Helper()
	testkit.Must(t, log.backlog.close(time.Minute))
	testkit.Must(t, log.Close())
}
