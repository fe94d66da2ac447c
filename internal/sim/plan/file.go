package plan

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
)

// file is the stored form of a plan, in TOML. It spells out the setup and the steps, so a change to
// Generate does not affect it.
type file struct {
	Seed  int64 // TOML's integers are signed.
	Goals []string
	Shows string
	Years int
	Setup Setup
	Steps []Step
}

// Format returns the stored form of a plan, which begins with the comment. It omits zero values.
func (p *Plan) Format(comment string) []byte {
	var text strings.Builder
	for line := range strings.Lines(comment) {
		fmt.Fprintln(&text, "#", strings.TrimSpace(line))
	}
	encoder := toml.NewEncoder(&text)
	encoder.Indent = ""
	if err := encoder.Encode(file{int64(p.Seed), p.Goals, p.Shows, p.Years, p.Setup, p.Steps}); err != nil {
		panic(err) // A plan has only plain fields.
	}
	zeroValue := regexp.MustCompile(`(?m)^\w+ = (0|false|""|"0s")\n`)
	return zeroValue.ReplaceAll([]byte(text.String()), nil)
}

// Load reads a stored plan, or the .toml files in a directory. It returns at least one plan.
func Load(path string) ([]Plan, error) {
	paths := []string{path}
	if entries, err := os.ReadDir(path); err == nil {
		paths = nil
		for _, entry := range entries {
			if filepath.Ext(entry.Name()) == ".toml" {
				paths = append(paths, filepath.Join(path, entry.Name()))
			}
		}
	}
	if len(paths) == 0 {
		return nil, fmt.Errorf("%s contains no .toml file", path)
	}
	var plans []Plan
	for _, path := range paths {
		p, err := loadFile(path)
		if err != nil {
			return nil, fmt.Errorf("read the plan %s: %w", path, err)
		}
		plans = append(plans, p)
	}
	return plans, nil
}

func loadFile(path string) (Plan, error) {
	var f file
	metadata, err := toml.DecodeFile(path, &f)
	if err != nil {
		return Plan{}, err
	}
	if unknown := metadata.Undecoded(); len(unknown) > 0 {
		return Plan{}, fmt.Errorf("unknown key %q", unknown[0])
	}
	p := Plan{File: path, Goals: f.Goals, Shows: f.Shows, Seed: uint64(f.Seed), Years: f.Years, Setup: f.Setup, Steps: f.Steps}
	return p, f.validate()
}

// validate rejects what the simulator would ignore, because the plan would then pass without testing it.
func (f *file) validate() error {
	if f.Setup.Voters < 1 {
		return errors.New("the setup has no voters")
	}
	if f.Years > 0 && len(f.Steps)+len(f.Setup.Clients) > 0 {
		return errors.New("a plan with years has no steps or clients")
	}
	if !slices.IsSortedFunc(f.Steps, func(a, b Step) int { return cmp.Compare(a.At, b.At) }) {
		return errors.New("the steps are not ordered by At")
	}
	var actions []Action
	for _, r := range recipes() {
		if !f.Setup.NeedsEtcd() || worksWithEtcd(r.action) {
			actions = append(actions, r.action)
		}
	}
	err := errors.Join(
		checkNames("goal", append(Goals(), storedGoals()...), f.Goals...),
		checkNames("client", clients(), f.Setup.Clients...),
		checkNames("slip", append(slips(), ""), f.Setup.SetupSlip),
	)
	for _, step := range f.Steps {
		err = errors.Join(err,
			checkNames("action", actions, step.Action),
			checkNames("event", append(Events(), ""), step.On),
			checkNames("target", append(targets(), ""), step.Target),
			checkNames("slip", append(slips(), ""), step.Slip),
			checkNames("load", []Action{Burst, BulkLoad, ""}, step.Load),
		)
	}
	return err
}

func checkNames[T ~string](kind string, known []T, names ...T) error {
	for _, name := range names {
		if !slices.Contains(known, name) {
			return fmt.Errorf("unknown %s %q", kind, name)
		}
	}
	return nil
}
