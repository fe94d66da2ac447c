package toolchain

import (
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// This finds a Go version that needs new edits without the minutes that a build takes.
func TestEveryEditAppliesToTheToolchain(t *testing.T) {
	goroot := testkit.Value(linkGoroot(t.Context(), ".", t.TempDir()))(t)
	testkit.Must(t, overlay{}.editLibrary(filepath.Join(goroot, "src")))
}

func TestAnEditChangesOnlyItsFunction(t *testing.T) {
	const source = "package p\nfunc a() { x() }\nfunc b() { x() }\n"
	for e, want := range map[edit]string{
		prologue("", "b", "y()"):       "package p\nfunc a() { x() }\nfunc b() {y(); x() }\n",
		after("", "a", "x()", "; y()"): "package p\nfunc a() { x(); y() }\nfunc b() { x() }\n",
		{"", "", "x()", "y()"}:         "package p\nfunc a() { y() }\nfunc b() { y() }\n",
	} {
		if got := testkit.Value(e.apply(source))(t); got != want {
			t.Errorf("%+v gives\n%s", e, got)
		}
	}
}

func TestAnEditThatDoesNotApplyIsAnError(t *testing.T) {
	const source = "package p\nfunc a() { x() }\nfunc b() { y() }\n"
	for _, e := range []edit{prologue("", "c", "z()"), after("", "a", "y()", "z()")} {
		if _, err := e.apply(source); err == nil || !strings.Contains(err.Error(), "was not found") {
			t.Errorf("%+v: %v", e, err)
		}
	}
}
