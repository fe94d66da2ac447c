package credential

import (
	"os/user"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// hostUsers returns a user mapping that looks names up in a fake user database.
func hostUsers(t *testing.T, table ...string) *SystemUsers {
	t.Helper()
	s := testkit.Value(ParseSystemUsers(table))(t)
	s.lookup = func(name string) (*user.User, error) {
		if n, ok := map[string]string{"root": "0", "alice": "1000", "nobody": "65534"}[name]; ok {
			return &user.User{Uid: n, Username: name}, nil
		}
		return nil, user.UnknownUserError(name)
	}
	return s
}

func TestSystemUsersAreMappedByTheTable(t *testing.T) {
	s := hostUsers(t, "root=root", "alice=app", "1001=batch", "gone=root", "nobody=root")
	for id, want := range map[uint32]string{0: "root", 1000: "app", 1001: "batch", 1002: "", overflowUID: ""} {
		if got := s.Find(id); got != want {
			t.Errorf("%d is %q, want %q", id, got, want)
		}
	}
	others := hostUsers(t, "root=root", "*=reader")
	for id, want := range map[uint32]string{0: "root", 1000: "reader", overflowUID: "reader"} {
		if got := others.Find(id); got != want {
			t.Errorf("with others, %d is %q, want %q", id, got, want)
		}
	}
}

func TestEveryInvalidSystemUserEntryIsReported(t *testing.T) {
	_, err := ParseSystemUsers([]string{"root", "=x", "y=", "root=root", "a=b", "a=c"})
	if err == nil {
		t.Fatal("no error")
	}
	for _, want := range []string{`"root" is not`, `"=x" is not`, `"y=" is not`, "a is given twice"} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%q is missing in %v", want, err)
		}
	}
}

func TestUnmappedSystemUsersAreReported(t *testing.T) {
	s := hostUsers(t, "root=root", "alice=app", "gone=root")
	for uidMap, want := range map[string][]string{
		"         0          0 4294967295\n":                                   nil,
		"         0          0          1\n       998        998          1\n": {"alice"},
		"         0     524288      65536\n":                                   nil,
	} {
		missing, hidden := s.Unmatchable(uidMap)
		if !slices.Equal(missing, []string{"gone"}) || !slices.Equal(hidden, want) {
			t.Errorf("%q: missing %v, hidden %v, want %v", uidMap, missing, hidden, want)
		}
	}
}
