package maintenance

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/base/etcdversion"
	"kvd/internal/testkit"
)

func (c *cluster) setServerVersion(i int, version string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.members[i].version = version
}

func TestClusterVersionIsHeldUntilOperatorRaisesIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.members[2].version = "3.6.4"
		defer run(t, c.newManager(1, Options{}))()
		follower := c.newManager(2, Options{})
		wantVersion := func(when, want string) {
			t.Helper()
			time.Sleep(time.Minute)
			if got := c.version(); got != want {
				t.Errorf("%s: the version is %s, want %s", when, got, want)
			}
		}
		wantVersion("with a 3.6 member", "3.6.0")
		for version, want := range map[string]string{"3.6.4": "runs etcd 3.6.4", "": "does not report its version"} {
			c.setServerVersion(2, version)
			if _, err := follower.RaiseVersion(t.Context(), false); !errors.Is(err, etcdversion.ErrCannotRaise) || !strings.Contains(err.Error(), want) {
				t.Errorf("with a member at %q: %v", version, err)
			}
		}
		c.setServerVersion(2, "3.7.5")
		wantVersion("after that member was replaced", "3.6.0")
		for _, step := range []struct {
			dryRun     bool
			from, want string
		}{{true, "3.6", "3.6.0"}, {false, "3.6", "3.7.0"}, {false, "3.7", "3.7.0"}} {
			if got := testkit.Value(follower.RaiseVersion(t.Context(), step.dryRun))(t); got != (etcdversion.Change{From: step.from, To: "3.7"}) {
				t.Errorf("%+v: got %+v", step, got)
			}
			wantVersion("after the request", step.want)
		}
	})
}

func TestCancelingADowngradeRestoresThePreviousVersion(t *testing.T) {
	for _, tc := range []struct{ before, target, during string }{
		{"3.7.0", "3.6.0", "3.6.0"},
		{"3.6.0", "3.5.0", "3.6.0"}, // kvd cannot lower the version that far, and must go on holding it.
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, 3)
			c.setVersion(tc.before)
			u := c.newManager(1, Options{})
			defer run(t, u)()
			c.downgrade(tc.target)
			time.Sleep(time.Minute)
			if _, err := u.RaiseVersion(t.Context(), false); !errors.Is(err, etcdversion.ErrCannotRaise) || c.version() != tc.during {
				t.Errorf("%+v: during the downgrade, the version is %s: %v", tc, c.version(), err)
			}
			c.downgrade("")
			time.Sleep(time.Minute)
			if got := c.version(); got != tc.before {
				t.Errorf("%+v: afterward, the version is %s", tc, got)
			}
		})
	}
}

func TestNewLeaderRestoresVersionOnceMissingMemberReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.setVersion("3.7.0")
		u := c.newManager(1, Options{})
		defer run(t, u)()
		defer run(t, c.newManager(2, Options{}))()
		c.downgrade("3.6.0")
		time.Sleep(time.Minute)
		c.setServerVersion(2, "")
		testkit.Must(t, u.RestoreVersion(t.Context()))
		c.downgrade("")
		c.elect(2)
		time.Sleep(time.Minute)
		if got := c.version(); got != "3.6.0" {
			t.Errorf("while a member is missing, the version is %s", got)
		}
		c.setServerVersion(2, "3.7.5")
		time.Sleep(time.Minute)
		if got := c.version(); got != "3.7.0" {
			t.Errorf("after the member has returned, the version is %s", got)
		}
	})
}
