package internal_test

import (
	"errors"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"maps"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// maxMethodsWithSatellites limits the methods of a type together with those of its satellites. A
// satellite is a type of the same package that holds a pointer to the type; its methods count if they
// use the type's unexported fields. A maintainer who changes such a field has to read all of those
// methods, so moving methods to a satellite does not make a type smaller.
const maxMethodsWithSatellites = 50

func TestNoTypeGrowsBySatellites(t *testing.T) {
	testkit.Slow(t)
	all, packages := parseSources(t), map[string][]*ast.File{}
	files := all[0].positions
	for _, source := range all {
		if !strings.HasPrefix(source.dir, "internal/sim/") { // The checks of a simulation must see all of its state.
			packages[source.dir] = append(packages[source.dir], source.File)
		}
	}
	for dir, sources := range packages {
		for name, methods := range methodsWithSatellites(files, sources) {
			sum := 0
			for _, n := range methods {
				sum += n
			}
			if sum > maxMethodsWithSatellites {
				t.Errorf("%s.%s has %d methods with its satellites; the limit is %d: %v; give them values, or an interface of a few methods",
					dir, name, sum, maxMethodsWithSatellites, methods)
			} else if sum > maxMethods {
				t.Logf("%s.%s has %d methods with its satellites: %v", dir, name, sum, methods)
			}
		}
	}
}

func TestMethodsThatUseFieldsBehindAPointerCountForTheirOwner(t *testing.T) {
	files := token.NewFileSet()
	source, err := parser.ParseFile(files, "", `package p
		type whole struct{ a, Open int }
		type satellite struct{ w *whole }
		type embedding struct{ *whole }
		func (w *whole) run() int { return 0 }
		func (s satellite) twice() int { return s.w.a + s.w.a }
		func (s satellite) byVariable() int { w := s.w; return w.a }
		func (s satellite) polite() int { return s.w.run() + s.w.Open }
		func (e embedding) promoted() int { return e.a }`, 0)
	if err != nil {
		t.Fatal(err)
	}
	got := methodsWithSatellites(files, []*ast.File{source})["whole"]
	if want := map[string]int{"whole": 1, "satellite": 2, "embedding": 1}; !maps.Equal(got, want) {
		t.Errorf("counted are %v, want %v", got, want)
	}
}

// methodsWithSatellites returns, for each type of a package, the number of methods that count
// toward its limit, grouped by receiver.
func methodsWithSatellites(files *token.FileSet, sources []*ast.File) map[string]map[string]int {
	info := &types.Info{Selections: map[*ast.SelectorExpr]*types.Selection{}}
	// The package's own types resolve without imports.
	config := types.Config{Importer: noImports{}, Error: func(error) {}}
	pkg, _ := config.Check("", files, sources, info)
	counts := map[string]map[string]int{}
	for _, source := range sources {
		for _, decl := range source.Decls {
			method, ok := decl.(*ast.FuncDecl)
			if !ok || method.Recv == nil {
				continue
			}
			name := receiver(method)
			owners, used := fieldsBehindPointers(pkg.Scope().Lookup(name).Type()), map[string]bool{name: true}
			for node := range ast.Preorder(method) {
				selector, _ := node.(*ast.SelectorExpr)
				if selection := info.Selections[selector]; selection != nil && owners[selection.Obj()] != "" {
					used[owners[selection.Obj()]] = true
				}
			}
			for owner := range used {
				if counts[owner] == nil {
					counts[owner] = map[string]int{}
				}
				counts[owner][name]++
			}
		}
	}
	return counts
}

// fieldsBehindPointers returns the unexported fields of the types that a struct points to, each with the
// name of its type.
func fieldsBehindPointers(of types.Type) map[types.Object]string {
	owners := map[types.Object]string{}
	for _, pointing := range structFields(of) {
		pointer, ok := pointing.Type().(*types.Pointer)
		if !ok {
			continue
		}
		if other, ok := pointer.Elem().(*types.Named); ok {
			for _, field := range structFields(other) {
				if !field.Exported() {
					owners[field] = other.Obj().Name()
				}
			}
		}
	}
	return owners
}

func structFields(of types.Type) []*types.Var {
	if s, ok := of.Underlying().(*types.Struct); ok {
		return slices.Collect(s.Fields())
	}
	return nil
}

type noImports struct{}

func (noImports) Import(string) (*types.Package, error) { return nil, errors.ErrUnsupported }
