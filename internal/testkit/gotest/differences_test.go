package gotest

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

const fixture = "kvd/internal/testkit/gotest/testdata/fixture"

func fixtureEvents(t *testing.T, flags string) *bytes.Buffer {
	args := append([]string{"test", "-json", "-vet=off", fixture}, strings.Fields(flags)...)
	events, _ := exec.CommandContext(t.Context(), "go", args...).Output() // Most of these runs fail.
	return bytes.NewBuffer(events)
}

func TestExactlyTheListedTestsMustFail(t *testing.T) {
	testkit.Slow(t)
	for _, c := range []struct{ flags, listed, err string }{
		{"-run Pass|Expected", "", "<nil>"},
		{"-run Pass|Fail|Table", "TestFail TestTable/a TestTable/b", "<nil>"},
		{"-run Pass|Fail", "", "unlisted difference: " + fixture + " TestFail"},
		{"-run Pass|Table", "TestTable/a", "unlisted difference: " + fixture + " TestTable/b"},
		{"-run Pass|Parent", "TestParent/a", "unlisted difference: " + fixture + " TestParent"},
		{"-run Pass|Parent", "TestParent/a TestParent", "without the listed output"},
		{"-run Pass", "TestPass", "listed, but did not fail"},
		{"-run Pass", "TestFail", "listed, but did not fail"},
		{"-run Pass|Skip", "", "unexpected skips"},
		{"-run Nothing", "", "no test passed"},
		{"-run Pass|Panic", "TestPanic", "did not run to their end"},
		{"-run Pass|Fail|Crash", "TestFail", "did not run to their end"},
		{"-run Pass|Hang -timeout 200ms", "TestHang", "did not run to their end"},
		{"-gcflags=-no-such-flag", "", "did not run to their end"},
		{"-count=many", "", "0 of 1 packages"},
	} {
		var listed []Difference
		for _, name := range strings.Fields(c.listed) {
			listed = append(listed, Difference{Test: fixture + " " + name, Output: "wrong result"})
		}
		if err := Compare(fixtureEvents(t, c.flags), 1, listed, io.Discard); !strings.Contains(fmt.Sprint(err), c.err) {
			t.Errorf("%s with %q listed: got the error %v, want %q", c.flags, c.listed, err, c.err)
		}
	}
}

func TestAPackageThatPassesDoesNotExcuseTheNext(t *testing.T) {
	testkit.Slow(t)
	events := io.MultiReader(fixtureEvents(t, "-run Pass"), fixtureEvents(t, "-run Nothing"), fixtureEvents(t, "-run Pass|Fail|Exit"))
	var out strings.Builder
	testkit.Contains(t, fmt.Sprint(Compare(events, 3, nil, &out)), "no test passed", "did not run to their end")
	testkit.Contains(t, out.String(), "wrong result", "last words")
}

func TestADifferenceBelongsToOneRunAndNeedsAReason(t *testing.T) {
	path := filepath.Join(t.TempDir(), "differences.toml")
	testkit.Must(t, os.WriteFile(path, []byte(`
		commands = [{release="1", test="a", output="o", corrects="c"}, {release="2", test="b", output="o", corrects="c"}]
		system = [{release="2", test="c", output="o"}]`), 0o644))
	if got := testkit.Value(ReadDifferences(path, "2", "commands"))(t); len(got) != 1 || got[0].Test != "b" {
		t.Errorf("got %v, want only b", got)
	}
	_, err := ReadDifferences(path, "2", "system")
	testkit.Contains(t, fmt.Sprint(err), `"c" needs`)
}
