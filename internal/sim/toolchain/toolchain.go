// Package toolchain builds the simulator's binary.
//
// That binary contains kvd and kvctl with a few probes, compiled against a standard library
// in which a goroutine can belong to a simulated process. The library comes from a pinned Go version,
// with the files in _std added and the edits in edits.go applied through "go build -overlay". Nothing
// on disk is modified.
package toolchain

import (
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
)

// goVersion builds the simulator, whichever version is installed, because the edits depend on the
// internals of the runtime. The toolchain line in go.mod cannot ensure that: it only sets a minimum.
const goVersion = "go1.27.5"

const architecture = runtime.GOARCH

//go:embed all:_std
var additions embed.FS

// Build compiles the tests of a package in the repository at root, with the build tag "simulator",
// and writes the binary to output, which is an absolute path. It keeps its own files beside that.
func Build(ctx context.Context, root, pkg, output string) error {
	root, err := filepath.Abs(root)
	if err != nil {
		return err
	}
	work := filepath.Dir(output)
	goroot, err := linkGoroot(ctx, work)
	if err != nil {
		return err
	}
	files := overlay{}
	err = errors.Join(
		files.editLibrary(filepath.Join(goroot, "src")),
		files.edit(root, probeEdits()),
		files.exportMain(filepath.Join(root, "cmd", "kvd")),
		files.exportMain(filepath.Join(root, "cmd", "kvctl")),
	)
	if err != nil {
		return err
	}
	return files.compile(ctx, goroot, filepath.Join(root, pkg), "test", "-c", "-vet=off", "-ldflags=-w", "-o", output)
}

// compile runs "go build" or "go test" in dir, with the overlay applied. It stores the overlay beside
// goroot, which must come from linkGoroot.
func (o overlay) compile(ctx context.Context, goroot, dir, subcommand string, args ...string) error {
	list, err := o.write(filepath.Join(filepath.Dir(goroot), "overlay"))
	if err != nil {
		return err
	}
	args = append([]string{subcommand, "-trimpath", "-pgo=off", "-tags=simulator", "-overlay=" + list}, args...)
	build := exec.CommandContext(ctx, filepath.Join(goroot, "bin", "go"), args...)
	build.Dir = dir
	build.Env = append(os.Environ(), "GOROOT="+goroot, "GOTOOLCHAIN=local", "CGO_ENABLED=0")
	if printed, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build the simulator: %w\n%s", err, printed)
	}
	return nil
}

// linkGoroot returns a path in dir that leads to the pinned toolchain, which go downloads if necessary.
// A downloaded toolchain lies in the module cache, where overlays do not apply.
func linkGoroot(ctx context.Context, dir string) (string, error) {
	query := exec.CommandContext(ctx, "go", "env", "GOROOT")
	query.Env = append(os.Environ(), "GOTOOLCHAIN="+goVersion, "GOROOT=")
	var printed strings.Builder
	query.Stderr = &printed
	target, err := query.Output()
	if err != nil {
		return "", fmt.Errorf("get %s, which the simulator needs: %w\n%s", goVersion, err, &printed)
	}
	link := filepath.Join(dir, "goroot")
	if err := errors.Join(os.MkdirAll(dir, 0o755), os.RemoveAll(link)); err != nil {
		return "", err
	}
	return link, os.Symlink(strings.TrimSpace(string(target)), link)
}

// An overlay maps paths to the text that the compiler sees there.
type overlay map[string]string

func (o overlay) read(path string) (string, error) {
	if text, ok := o[path]; ok {
		return text, nil
	}
	text, err := os.ReadFile(path)
	return string(text), err
}

// edit applies edits to the files below dir.
func (o overlay) edit(dir string, edits []edit) error {
	for _, e := range edits {
		path := filepath.Join(dir, e.file)
		text, err := o.read(path)
		if err != nil {
			return err
		}
		o[path], err = e.apply(text)
		if err != nil {
			return fmt.Errorf("%s: %w; update internal/sim/toolchain/edits.go", e.file, err)
		}
	}
	return nil
}

// editLibrary adds the simulator's changes to the standard library in src.
func (o overlay) editLibrary(src string) error {
	if err := o.edit(src, slices.Concat(schedulerEdits(), isolationEdits(), kernelEdits())); err != nil {
		return err
	}
	return fs.WalkDir(additions, "_std", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		text, err := additions.ReadFile(name)
		o[filepath.Join(src, strings.TrimPrefix(name, "_std"))] = string(text)
		return err
	})
}

// apply returns the edited source. Line numbers stay the same, so stack traces remain readable.
func (e edit) apply(source string) (string, error) {
	from, to := 0, len(source)
	if e.function != "" {
		var err error
		from, to, err = findBody(source, e.function)
		if err != nil {
			return "", err
		}
	}
	part := source[from:to]
	switch {
	case e.old == "":
		part = e.text + ";" + part
	case strings.Contains(part, e.old):
		part = strings.ReplaceAll(part, e.old, e.text)
	default:
		return "", fmt.Errorf("%q was not found", e.old)
	}
	return source[:from] + part + source[to:], nil
}

// findBody returns the offsets of the text between the braces of a function.
func findBody(source, function string) (from, to int, err error) {
	file, err := parser.ParseFile(token.NewFileSet(), "", source, parser.SkipObjectResolution)
	if err != nil {
		return 0, 0, err
	}
	for _, declaration := range file.Decls {
		if f, ok := declaration.(*ast.FuncDecl); ok && f.Name.Name == function && f.Body != nil {
			return int(f.Body.Lbrace-file.FileStart) + 1, int(f.Body.Rbrace - file.FileStart), nil
		}
	}
	return 0, 0, fmt.Errorf("the function %s was not found", function)
}

// exportMain turns the command in dir into a package that can be imported, with a function Main.
func (o overlay) exportMain(dir string) error {
	paths, err := filepath.Glob(filepath.Join(dir, "*.go"))
	if err != nil {
		return err
	}
	clause := "package " + filepath.Base(dir) + "main\n"
	for _, path := range paths {
		text, err := o.read(path)
		if err != nil {
			return err
		}
		o[path] = strings.Replace(text, "package main\n", clause, 1)
	}
	o[filepath.Join(dir, "simulator.go")] = clause + "func Main() { main() }\n"
	return nil
}

// write stores the texts in dir, and returns the path of their list for "go build -overlay".
func (o overlay) write(dir string) (string, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	replace := map[string]string{}
	for path, text := range o {
		replace[path] = filepath.Join(dir, filepath.Base(filepath.Dir(path))+"-"+filepath.Base(path)+".txt")
		if err := os.WriteFile(replace[path], []byte(text), 0o644); err != nil {
			return "", err
		}
	}
	list, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	path := filepath.Join(dir, "overlay.json")
	return path, os.WriteFile(path, list, 0o644)
}
