package structure_test

import (
	"go/ast"
	"go/token"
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
	// Released versions of kvctl match this response.
	"this host does not hold the cluster's authority",
	// Existing configuration files contain this comment, and kvd looks for it.
	"without its data this member founds no other one",
	// These are released labels in the output of "kvd backup list".
	`"proven"`, "proven: ", "restorable, proven",
	// These are commands.
	"cluster invitations", "make neighbours",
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
