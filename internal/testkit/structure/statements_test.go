package structure_test

import (
	"go/ast"
	"go/token"
	"testing"
)

func TestIfHeadersHideNoSideEffect(t *testing.T) {
	for _, source := range parseSources(t) {
		for _, at := range hiddenSideEffects(source) {
			t.Errorf("%s: the header does more than set the variable that it tests; put the statement on its own line", at)
		}
	}
}

func TestHiddenSideEffectsAreRecognized(t *testing.T) {
	for header, want := range map[string]int{
		"err := f(); err != nil": 0, "n, err = f(); err != nil": 0, "ok": 0,
		"f(); err != nil": 1, "s.n = f(); s.n > 0": 1, "n++; n > 0": 1, "err := f(); r.Err() == nil": 1,
	} {
		source := parseSource(t, token.NewFileSet(), "p.go", []byte("package p; func _() { if "+header+" {} }"))
		if got := len(hiddenSideEffects(source)); got != want {
			t.Errorf("if %s: found %d, want %d", header, got, want)
		}
	}
}

// hiddenSideEffects returns the if statements whose header does anything but set variables of
// which the condition tests at least one.
func hiddenSideEffects(s source) (found []token.Position) {
	for node := range ast.Preorder(s.File) {
		if statement, ok := node.(*ast.IfStmt); ok && statement.Init != nil && !setsTestedVariable(statement) {
			found = append(found, s.positions.Position(statement.Pos()))
		}
	}
	return found
}

func setsTestedVariable(statement *ast.IfStmt) (tested bool) {
	assignment, ok := statement.Init.(*ast.AssignStmt)
	if !ok || assignment.Tok != token.DEFINE && assignment.Tok != token.ASSIGN {
		return false
	}
	for _, target := range assignment.Lhs {
		variable, ok := target.(*ast.Ident)
		if !ok {
			return false
		}
		for node := range ast.Preorder(statement.Cond) {
			use, ok := node.(*ast.Ident)
			tested = tested || ok && use.Name == variable.Name
		}
	}
	return tested
}
