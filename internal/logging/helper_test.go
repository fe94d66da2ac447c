package logging

import (
	"testing"
	"time"

	"kvd/internal/testkit"
)

// closeLog closes a log whose outputs take everything, however long they need: Close waits for
// them as long as the end of a process may.
func closeLog(t testing.TB, log *Logger) {
	t.Helper()
	testkit.Must(t, log.backlog.close(time.Minute))
	testkit.Must(t, log.Close())
}
