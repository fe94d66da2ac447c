package plan

import (
	"math"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestAStoredPlanLoadsUnchanged(t *testing.T) {
	path := filepath.Join(t.TempDir(), "plan.toml")
	for n := range uint64(120) {
		p := Generate(math.MaxInt64 - 60 + n)
		p.File = path
		p.Goals = []string{p.Focus}
		p.Focus = ""
		p.Steps[0].Hosts = []int{0}
		testkit.Must(t, os.WriteFile(path, p.Format("two\nlines"), 0o644))
		if loaded := testkit.Value(Load(path))(t); !reflect.DeepEqual(loaded, []Plan{p}) {
			t.Fatalf("stored\n%+v\nand loaded\n%+v", p, loaded)
		}
	}
}

func TestLoadRejectsWhatTheSimulatorWouldIgnore(t *testing.T) {
	dir := t.TempDir()
	if _, err := Load(dir); err == nil {
		t.Error("an empty directory was accepted")
	}
	const setup, step = "[Setup]\nVoters = 3\n", "[[Steps]]\nAction = 'kill'\n"
	for want, text := range map[string]string{
		"no voters":      "",
		"unknown key":    setup + "Votes = 3",
		"unknown goal":   "Goals = ['x']\n" + setup,
		"unknown client": setup + "Clients = ['x']",
		"unknown action": setup + "[[Steps]]",
		"unknown event":  setup + step + "On = 'x'",
		"unknown target": setup + step + "Target = 'x'",
		"unknown slip":   setup + step + "Slip = 'x'",
		"unknown load":   setup + step + "Load = 'kill'",
		"not ordered":    setup + step + "At = '1s'\n" + step,
	} {
		testkit.Must(t, os.WriteFile(filepath.Join(dir, "plan.toml"), []byte(text), 0o644))
		if _, err := Load(dir); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %s", text, err, want)
		}
	}
}

// Only random plans reach all pairs of mechanisms.
func TestStoredPlansCoverEveryCheckActionAndEvent(t *testing.T) {
	covered := map[string]bool{}
	for _, pair := range pairs() {
		covered[Pair(pair[0], pair[1])] = true
	}
	for _, p := range testkit.Value(Load("../plans"))(t) {
		if len(p.Goals) == 0 {
			t.Errorf("%s has no goals", p.File)
		}
		for _, goal := range p.Goals {
			covered[goal] = true
		}
	}
	for _, goal := range Goals() {
		if !covered[goal] {
			t.Errorf("no stored plan has the goal %q", goal)
		}
	}
}
