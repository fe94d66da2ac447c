//go:build simulation

// Command simulate builds the cluster simulator and runs it. Start it in the root of the repository,
// usually with "make sim". The build tag keeps "go install ./..." from installing it.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"syscall"

	"kvd/internal/sim/plan"
	"kvd/internal/sim/search"
	"kvd/internal/sim/toolchain"
)

func main() {
	s := &search.Search{Out: os.Stdout}
	flag.Uint64Var(&s.First, "seed", 0, "the first seed")
	flag.IntVar(&s.Seeds, "seeds", 0, "the number of seeds; with 1, the timeline is printed")
	flag.DurationVar(&s.Duration, "for", 0, "start no more seeds after this time")
	flag.IntVar(&s.Jobs, "jobs", runtime.GOMAXPROCS(0), "the number of concurrent runs")
	flag.BoolVar(&s.RequireGoals, "require-goals", false,
		"fail unless every action, event and pair of mechanisms is reached")
	flag.BoolVar(&s.KeepGoing, "keep-going", false, "continue after a failure")
	plans := flag.String("plan", "", "run this stored plan, or all in this directory; seeds then select only the schedule")
	etcd := flag.String("etcd", "", `generate plans with etcd: "compare" plays each against both programs, and "mixed" mixes the members`)
	verbose := flag.Bool("verbose", false, "add the members' logs to timelines")
	binary := flag.String("binary", "bin/sim/cluster", "where to put the simulator")
	flag.StringVar(&s.Dir, "failures", "", "where to put the plans that fail; the default is beside the simulator")
	flag.Parse()
	generators := map[string]func(uint64) plan.Plan{"": plan.Generate, "compare": plan.GenerateComparison, "mixed": plan.GenerateMixed}
	s.Generate = generators[*etcd]
	if flag.NArg() > 0 || s.Generate == nil || s.Jobs < 1 || s.Seeds < 0 {
		flag.Usage()
		os.Exit(2)
	}
	if err := run(s, *binary, *plans, *verbose); err != nil {
		if !errors.Is(err, search.ErrFailed) {
			fmt.Fprintln(os.Stderr, "Error:", err)
		}
		os.Exit(1)
	}
}

func run(s *search.Search, binary, plans string, verbose bool) (err error) {
	if plans != "" {
		s.Stored, err = plan.Load(plans)
		if err != nil {
			return err
		}
	}
	s.Dir = cmp.Or(s.Dir, filepath.Dir(binary))
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	fmt.Println("Building the simulator. The first build takes a few minutes.")
	pkg := "internal/sim/cluster"
	needsEtcd := func(p plan.Plan) bool { return p.Setup.NeedsEtcd() }
	if needsEtcd(s.Generate(s.First)) || slices.ContainsFunc(s.Stored, needsEtcd) {
		pkg = "test/sim"
		binary += "-with-etcd"
	}
	binary, err = filepath.Abs(binary)
	if err == nil {
		err = toolchain.Build(ctx, ".", pkg, binary)
	}
	if err != nil {
		return err
	}
	s.Runner = search.NewRunner(binary, verbose)
	return s.Run(ctx)
}
