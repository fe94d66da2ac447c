package mutation

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

const modulePrefix = "kvd/"

// SafetyCritical returns the directories of the packages from which mutants are drawn.
func SafetyCritical() []string {
	return strings.Fields(`internal/base/atomicfile internal/state/quorum
		internal/storage/vfs internal/storage/datadir internal/storage/wal internal/storage/store
		internal/state/auth internal/state/lease internal/state/member internal/state/mvcc internal/state internal/state/watch
		internal/replica internal/cluster/restart`)
}

// A mutant is one change at one site in the source.
type mutant struct {
	number   int    // its position in the sample, from 1
	file     string // relative to the root of the repository
	line     int
	operator operator
	text     string // the original source
	from, to int    // the offsets of text in the file
	rewrite
}

func (m mutant) dir() string { return path.Dir(m.file) }

func (m mutant) String() string {
	return fmt.Sprintf("%3d %s:%d | %s | %.90s", m.number, m.file, m.line, m.operator, strings.Join(strings.Fields(m.text), " "))
}

// draw returns a uniform sample without repetitions. A larger sample begins with the smaller one.
func draw(population []mutant, seed uint64, size int) []mutant {
	order := rand.New(rand.NewPCG(seed, 0)).Perm(len(population))
	sample := make([]mutant, min(size, len(population)))
	for i := range sample {
		sample[i] = population[order[i]]
		sample[i].number = i + 1
	}
	return sample
}

// listedPackage is the output of "go list".
type listedPackage struct {
	ImportPath, Export string
	GoFiles, Deps      []string
}

// listPackages runs "go list" on directories, and returns its output by import path.
func listPackages(ctx context.Context, root string, dirs []string, flags ...string) (map[string]listedPackage, error) {
	args := slices.Concat([]string{"list"}, flags)
	for _, dir := range dirs {
		args = append(args, "./"+dir)
	}
	printed, err := output(ctx, root, "go", args...)
	if err != nil {
		return nil, err
	}
	packages := map[string]listedPackage{}
	for decoder := json.NewDecoder(bytes.NewReader(printed)); decoder.More(); {
		var p listedPackage
		if err := decoder.Decode(&p); err != nil {
			return nil, fmt.Errorf("decode the output of go list: %w", err)
		}
		packages[p.ImportPath] = p
	}
	return packages, nil
}

// findPopulation returns all mutants of the packages in dirs, as they are built without tags.
func findPopulation(ctx context.Context, root string, dirs []string) ([]mutant, error) {
	packages, err := listPackages(ctx, root, dirs, "-export", "-deps", "-json=ImportPath,Export,GoFiles")
	if err != nil {
		return nil, err
	}
	positions := token.NewFileSet()
	config := types.Config{Importer: importer.ForCompiler(positions, "gc", func(path string) (io.ReadCloser, error) {
		return os.Open(packages[path].Export)
	})}
	var population []mutant
	for _, dir := range dirs {
		f := newFinder(positions)
		var files []*ast.File
		for _, name := range packages[modulePrefix+dir].GoFiles {
			name = path.Join(dir, name)
			source, err := os.ReadFile(filepath.Join(root, name))
			if err != nil {
				return nil, err
			}
			file, err := parser.ParseFile(positions, name, source, parser.SkipObjectResolution)
			if err != nil {
				return nil, err
			}
			f.sources[name] = string(source)
			files = append(files, file)
		}
		if _, err := config.Check(modulePrefix+dir, positions, files, f.info); err != nil {
			return nil, err
		}
		for _, file := range files {
			ast.Inspect(file, f.visit)
		}
		population = append(population, f.mutants...)
	}
	return population, nil
}
