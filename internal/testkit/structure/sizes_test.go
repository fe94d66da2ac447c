package structure_test

import (
	"go/ast"
	"go/token"
	"strings"
	"testing"
	"unicode/utf8"
)

// Size limits. Lines that hold only a comment do not count.
const (
	maxFields        = 26 // of a struct that has methods
	maxFunctionLines = 60 // not counting composite literals, because a table is read row by row
	maxFileLines     = 400
	maxColumns       = 140 // with tabs of four columns
)

// plainLists are structs without logic, which may have any number of fields.
var plainLists = map[string]string{
	"internal/config.Config":   "the sections of the configuration",
	"internal/replica.Metrics": "counters",
}

// sizes holds the sizes of the types of a package.
type sizes struct {
	methods, fields map[string]int // by type
}

func TestCodeStaysWithinSizeLimits(t *testing.T) {
	packages := map[string]sizes{}
	for _, source := range parseSources(t) {
		if _, known := packages[source.dir]; !known {
			packages[source.dir] = sizes{map[string]int{}, map[string]int{}}
		}
		measure(t, source, packages[source.dir])
	}
	if len(packages) < 50 {
		t.Fatalf("only %d packages were found", len(packages))
	}
	for dir, s := range packages {
		for name := range s.methods {
			if fields := s.fields[name]; fields > maxFields && plainLists[dir+"."+name] == "" {
				t.Errorf("%s.%s has %d fields; the limit is %d", dir, name, fields, maxFields)
			}
		}
	}
}

func TestLinesStayWithinTheWidthLimit(t *testing.T) {
	for _, source := range parseSources(t) {
		inRawString := map[int]bool{} // Wrapping such a line would change the string.
		for node := range ast.Preorder(source.File) {
			literal, ok := node.(*ast.BasicLit)
			if !ok || !strings.HasPrefix(literal.Value, "`") {
				continue
			}
			first := source.positions.Position(literal.Pos()).Line
			for line := first + 1; line <= source.positions.Position(literal.End()).Line; line++ {
				inRawString[line] = true
			}
		}
		for i, line := range strings.Split(string(source.text), "\n") {
			columns := utf8.RuneCountInString(line) + 3*strings.Count(line, "\t")
			if columns > maxColumns && !inRawString[i+1] {
				t.Errorf("%s:%d has %d columns; the limit is %d", source.path, i+1, columns, maxColumns)
			}
		}
	}
}

// measure adds a file to the sizes of its package.
func measure(t *testing.T, file source, s sizes) {
	t.Helper()
	path, line := file.path, codeLineOf(file)
	if n := line(file.FileEnd); n > maxFileLines {
		t.Errorf("%s has %d lines; the limit is %d", path, n, maxFileLines)
	}
	for _, decl := range file.Decls {
		switch d := decl.(type) {
		case *ast.FuncDecl:
			if name := receiver(d); name != "" {
				s.methods[name]++
			}
			if n := line(d.End()) - line(d.Pos()) - literalLines(d, line); n > maxFunctionLines {
				t.Errorf("%s: %s has %d lines; the limit is %d", path, d.Name.Name, n, maxFunctionLines)
			}
		case *ast.GenDecl:
			for _, spec := range d.Specs {
				if typ, ok := spec.(*ast.TypeSpec); ok {
					if st, ok := typ.Type.(*ast.StructType); ok {
						s.fields[typ.Name.Name] = fieldsOf(st)
					}
				}
			}
		}
	}
}

// codeLineOf returns a function that gives the line number of a position, as if the lines that hold
// only a comment were removed.
func codeLineOf(file source) func(token.Pos) int {
	numbers := []int{0}
	for line := range strings.Lines(string(file.text)) {
		n := numbers[len(numbers)-1]
		if !strings.HasPrefix(strings.TrimSpace(line), "//") {
			n++
		}
		numbers = append(numbers, n)
	}
	return func(p token.Pos) int { return numbers[file.positions.Position(p).Line] }
}

// receiver returns the name of a method's type, or "" for a function.
func receiver(d *ast.FuncDecl) (name string) {
	if d.Recv == nil {
		return ""
	}
	ast.Inspect(d.Recv.List[0].Type, func(n ast.Node) bool {
		if id, ok := n.(*ast.Ident); ok && name == "" {
			name = id.Name
		}
		return name == ""
	})
	return name
}

func fieldsOf(st *ast.StructType) (n int) {
	for _, f := range st.Fields.List {
		n += max(len(f.Names), 1) // An embedded field has no name.
	}
	return n
}

// literalLines returns how many lines of a function are inside composite literals.
func literalLines(d *ast.FuncDecl, line func(token.Pos) int) (n int) {
	ast.Inspect(d, func(node ast.Node) bool {
		literal, ok := node.(*ast.CompositeLit)
		if ok {
			n += line(literal.End()) - line(literal.Pos())
		}
		return !ok
	})
	return n
}
