package structure_test

import (
	"go/ast"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// retiredTerms maps a pattern for each term that kvd no longer uses to the standard term. It lists
// only words that have no other legitimate meaning here.
var retiredTerms = map[string]string{
	`(the|an|its|own|cluster's|new|old) authority`: "CA",
	`company's|your company`:                       "external CA, parent CA",
	`believe[sd]?`:                                 "trust, accept",
	`invitations?`:                                 "join token",
	`found(s|ed|ing|ers?)`:                         "bootstrap, initial member",
	`the majority`:                                 "quorum",
	`another history|two histories`:                "diverged data, split brain",
	`proven`:                                       "verified",
	`curves`:                                       "charts",
	`visitors?`:                                    "UI user",
	`mend(s|ed)?`:                                  "fix, repair",
	`lower(s|ed)? (an|the) alarm`:                  "disarm, clear",
	`held up|holds up`:                             "stalled, blocks",
	`neighbours?`:                                  "noisy neighbor, adjacent",
	`by (itself|themselves)`:                       "automatically",
	`by hand`:                                      "manually",
	`cut short`:                                    "interrupted, truncated",
	`upkeep`:                                       "maintenance",
	`somebody|nobody|anybody`:                      "the name of the actor",
}

// keptTexts may contain retired terms, because other programs match them or they are names.
var keptTexts = []string{
	// Existing configuration files contain this comment, and kvd looks for it.
	"without its data this member founds no other one",
	// This is a command.
	"cluster invitations",
	// This is a field in a JSON schema.
	"proven?: time",
}

// userDocuments are the files and directories, beside Go sources, whose text users read.
var userDocuments = []string{
	"README.md", "SECURITY.md", "docs", "etc", "systemd/catalog", "packaging/prometheus", "packaging/grafana",
}

// termChecker finds retired terms in a text.
type termChecker map[*regexp.Regexp]string

func newTermChecker() termChecker {
	checker := termChecker{}
	for pattern, standard := range retiredTerms {
		// A word next to one of these characters is part of a name, such as a flag, path or JSON key.
		checker[regexp.MustCompile("(?i)(?:^|[^\\w/`.=-])("+strings.ReplaceAll(pattern, " ", `\s+`)+")(?:$|[^\\w/`=-])")] = standard
	}
	return checker
}

// complaints returns one line for each retired term in the text.
func (c termChecker) complaints(text string) (all []string) {
	for _, kept := range keptTexts {
		text = strings.ReplaceAll(text, kept, "")
	}
	for pattern, standard := range c {
		for _, match := range pattern.FindAllStringSubmatch(text, -1) {
			all = append(all, strconv.Quote(match[1])+" is a retired term; write: "+standard)
		}
	}
	slices.Sort(all)
	return all
}

func TestRetiredTermsAreRecognized(t *testing.T) {
	checker := newTermChecker()
	for text, want := range map[string]int{
		"Nobody believes the\nauthority.": 3, "repair it by hand": 1,
		"a certificate authority": 0, "the field `proven`": 0, "in the authority/ directory": 0, "not found": 0, "we recommend": 0,
	} {
		if got := checker.complaints(text); len(got) != want {
			t.Errorf("%q: %q, want %d complaints", text, got, want)
		}
	}
}

func TestMessagesAndHelpTextsUseNoRetiredTerms(t *testing.T) {
	testkit.Slow(t)
	checker := newTermChecker()
	for _, source := range parseSources(t) {
		if strings.HasPrefix(source.dir, "internal/testkit") {
			continue
		}
		for node := range ast.Preorder(source.File) {
			literal, ok := node.(*ast.BasicLit)
			if !ok || literal.Kind != token.STRING {
				continue
			}
			text, _ := strconv.Unquote(literal.Value)
			if !strings.Contains(text, " ") || strings.HasPrefix(text, "json:") {
				continue // a name or a struct tag
			}
			for _, complaint := range checker.complaints(text) {
				t.Errorf("%s: %s", source.positions.Position(literal.Pos()), complaint)
			}
		}
	}
}

func TestTheManualUsesNoRetiredTerms(t *testing.T) {
	testkit.Slow(t)
	checker, repository := newTermChecker(), os.DirFS("../../..")
	for _, root := range userDocuments {
		err := fs.WalkDir(repository, root, func(name string, entry fs.DirEntry, err error) error {
			if err != nil || entry.IsDir() || path.Ext(name) == ".png" {
				return err
			}
			text, err := fs.ReadFile(repository, name)
			for _, complaint := range checker.complaints(string(text)) {
				t.Errorf("%s: %s", name, complaint)
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
}

// unlistedSources are the sources whose paths are not files that kvd keeps: they belong to the kernel, to etcd, to a
// support bundle or to the build.
var unlistedSources = regexp.MustCompile(
	`^internal/(sim|testkit|limit/memlimit|client/support|config/etcdconfig)/|takeover/process\.go|^cmd/kvd/help\.go`)

// unlistedNames belong to other programs, or to files within a listed temporary directory.
var unlistedNames = strings.Fields("comm etcd fstab private multi-user.target.wants sockets.target.wants backup.sock data reader.db socket")

// TestManualListsEveryFile looks for the last element of each file name in the code. It cannot see computed names.
func TestManualListsEveryFile(t *testing.T) {
	listed := slices.Clone(unlistedNames)
	for _, code := range regexp.MustCompile("`[^`]+`").FindAllString(testkit.Read(t, "../../../docs/reference/files.md"), -1) {
		listed = append(listed, strings.Split(strings.Trim(code, "`"), "/")...)
	}
	found := 0
	for _, source := range parseSources(t) {
		if unlistedSources.MatchString(source.path) {
			continue
		}
		for _, name := range fileNamesIn(source) {
			found++
			if !slices.Contains(listed, name) {
				t.Errorf("%s names the file %s; add it to docs/reference/files.md, or else to unlistedNames", source.path, name)
			}
		}
	}
	if found == 0 {
		t.Error("no file name found")
	}
}

// TestDesignNamesTheWriterOfEveryFile compares the first column of the manual's tables with the design's.
func TestDesignNamesTheWriterOfEveryFile(t *testing.T) {
	const design = "internal/storage/datadir/DESIGN.md"
	described := firstColumnCode(testkit.Read(t, "../../../"+design))
	listed := firstColumnCode(testkit.Read(t, "../../../docs/reference/files.md"))
	for _, name := range listed {
		if !slices.Contains(described, name) {
			t.Errorf("%s does not say which programs write and read %s", design, name)
		}
	}
	if len(listed) == 0 {
		t.Error("no file name found")
	}
}

// firstColumnCode returns the code spans in the first column of a document's tables.
func firstColumnCode(document string) []string {
	cells := regexp.MustCompile(`(?m)^\|[^|]*`).FindAllString(document, -1)
	return regexp.MustCompile("`[^`]+`").FindAllString(strings.Join(cells, ""), -1)
}

var (
	fileConstant  = regexp.MustCompile(`(File|[fF]ileName|Path|Dir|Directory|Marker|Report)$`)
	fileExtension = regexp.MustCompile(`\.(json|toml|conf|crt|key|pem|sock|db)$`)
	plainPath     = regexp.MustCompile(`^([\w./-]*/)?\w[\w.-]*\w$`)
)

// fileNamesIn returns the strings that are arguments of filepath.Join, have a common extension, or are the values of
// constants such as KeysFile.
func fileNamesIn(s source) (names []string) {
	var visit func(node ast.Node, isPath bool)
	visit = func(node ast.Node, isPath bool) {
		switch n := node.(type) {
		case *ast.BasicLit:
			text, _ := strconv.Unquote(n.Value) // empty for a number
			if plainPath.MatchString(text) && (isPath || fileExtension.MatchString(text)) {
				names = append(names, path.Base(text))
			}
		case *ast.BinaryExpr:
			visit(n.Y, isPath)
		case *ast.ValueSpec:
			for i, value := range n.Values {
				name := n.Names[i].Name
				_, isLiteral := value.(*ast.BasicLit)
				isURLPath := isLiteral && strings.HasSuffix(name, "Path")
				visit(value, fileConstant.MatchString(name) && !isURLPath)
			}
		case *ast.CallExpr:
			if types.ExprString(n.Fun) == "filepath.Join" {
				visit(n.Args[len(n.Args)-1], true)
			}
		}
	}
	ast.Inspect(s.File, func(n ast.Node) bool {
		visit(n, false)
		return true
	})
	slices.Sort(names)
	return slices.Compact(names)
}
