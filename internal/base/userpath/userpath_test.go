package userpath

import (
	"os"
	"reflect"
	"testing"

	"kvd/internal/testkit"
)

func TestCheckDetectsUnexpandedPaths(t *testing.T) {
	t.Chdir(t.TempDir())
	testkit.Must(t, os.Mkdir("$OLD", 0o700))
	getenv := func(name string) string { return map[string]string{"HOME": "/home/ann"}[name] }
	for path, want := range map[string]*Unexpanded{
		"~":           {Prefix: "~", Meant: "/home/ann"},
		"~/kvd":       {Prefix: "~", Meant: "/home/ann/kvd"},
		"~bob/kvd":    {Prefix: "~bob"},
		"$HOME/kvd":   {Prefix: "$HOME", Meant: "/home/ann/kvd"},
		"${HOME}/a/b": {Prefix: "${HOME}", Meant: "/home/ann/a/b"},
		"$UNSET":      {Prefix: "$UNSET"},
		"$OLD/kvd":    {Prefix: "$OLD", Exists: true},

		"": nil, "kvd": nil, "./~/kvd": nil, "/srv/~/kvd": nil, "~old.db": nil, "$1.db": nil, "$/x": nil, "${/x": nil,
	} {
		if want != nil {
			want.Path = path
		}
		if got := Check(path, getenv); !reflect.DeepEqual(got, want) {
			t.Errorf("%q: %#v, want %#v", path, got, want)
		}
	}
}
