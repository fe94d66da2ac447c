package robust

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// Authentication is enabled, root has no password, and the hosts' certificates name no user.
func TestRootOnAMemberNeedsNoFlagsToReachTheOthers(t *testing.T) {
	t.Parallel()
	hosts := newManagedCluster(t)
	succeeds := func(h *managed, line string, want string, times int) (said string) {
		t.Helper()
		testkit.Retry(t, line, func(context.Context) (err error) {
			if said, err = h.Kvctl(strings.Fields(line)...); err != nil || strings.Count(said, want) != times {
				return fmt.Errorf("%s: %v", said, err) //nolint:errorlint // err may be nil
			}
			return nil
		})
		return said
	}
	one := hosts[0]
	succeeds(one, "top --users --cluster --time=0s", "Busiest callers of 3 members", 1)
	succeeds(one, "endpoint status --cluster", "https://", 3)
	succeeds(one, "endpoint hashkv --cluster", "https://", 3)
	succeeds(one, "defrag --cluster", "Finished", 3)

	var status struct {
		Members []struct{ Name, Endpoint string }
	}
	testkit.Must(t, json.Unmarshal([]byte(succeeds(one, "status -w json", `"verdict":"healthy"`, 1)), &status))
	for _, m := range status.Members { // The first member is a follower for at least one of the transfers.
		succeeds(one, "move-leader "+m.Name, "Leadership transferred", 1)
		succeeds(one, "status", "leader "+m.Name+" ", 1)
	}

	one.MustKvctl("role", "add", "team")
	one.MustKvctl("role", "limit", "team", "keys=1", "--prefix=team/")
	one.MustKvctl("put", "team/a", "v")
	testkit.Eventually(t, "doctor names the role", func() bool {
		said, _ := one.Kvctl("doctor") // Its exit status depends on the machine's latency.
		return strings.Contains(said, "role team has used 1 of its limit keys=1")
	})
}
