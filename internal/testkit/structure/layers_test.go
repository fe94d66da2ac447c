// Package structure_test enforces the rules for the structure of the code: which package may
// import which, size limits and statement style.
package structure_test

import (
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// layers gives the height of each directory of internal/ in the diagram of ARCHITECTURE.md. The lowest row has height 1.
type layers map[string]int

// readLayers reads the first code block of a page, in which each row of boxes is a layer.
func readLayers(page string) layers {
	heights, height := layers{}, 0
	box := regexp.MustCompile(`│ +([a-z]+) +│`)
	for _, line := range slices.Backward(strings.Split(strings.Split(page, "```")[1], "\n")) {
		boxes := box.FindAllStringSubmatch(line, -1)
		if len(boxes) > 0 {
			height++
		}
		for _, b := range boxes {
			heights[b[1]] = height
		}
	}
	return heights
}

// directoryOf returns the directory of internal/ that holds a package, whose name is relative to internal/.
func directoryOf(name string) string {
	directory, _, _ := strings.Cut(name, "/")
	return directory
}

func (l layers) mayImport(importer, imported string) bool {
	from, to := directoryOf(importer), directoryOf(imported)
	return from == to || l[to] < l[from]
}

// testOnly lists the directories that are not in the diagram, because the product does not import them.
var testOnly = []string{"sim", "testkit"}

// The model packages do not import each other. They and the package state must be deterministic, so they import no impure package.
var (
	model  = []string{"state/auth", "state/lease", "state/member", "state/mvcc"}
	impure = []string{"os", "net", "sync", "math/rand", "math/rand/v2", "crypto/rand", "log/slog"}
)

// lowestImporter gives the lowest directory that may import a third-party package.
var lowestImporter = map[string]string{
	"go.etcd.io/bbolt":                      "storage",
	"github.com/soheilhy/cmux":              "transport",
	"go.etcd.io/etcd/api/v3/authpb":         "state",
	"go.etcd.io/etcd/api/v3/mvccpb":         "state",
	"github.com/tidwall/btree":              "state",
	"go.etcd.io/etcd/api/v3/etcdserverpb":   "state",
	"google.golang.org/grpc":                "pki",
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes": "pki",
	"go.etcd.io/etcd/client/v3":             "doctor",
	"go.yaml.in/yaml/v3":                    "client",
	"github.com/spf13/pflag":                "config",
	"github.com/BurntSushi/toml":            "config",
}

func TestADirectoryImportsOnlyTheRowsBelowIt(t *testing.T) {
	l := readLayers("Text\n```\n│ high │\n└──────┘\n│ a │ │  b  │ note\n│ low │\n```\n│ other │")
	for edge, want := range map[[2]string]bool{
		{"a", "a/x"}: true, {"a/x", "a"}: true, {"a/x", "low"}: true, {"high", "b/y"}: true,
		{"a", "b"}: false, {"b", "a/x"}: false, {"low", "a/x"}: false, {"b/y", "high"}: false,
	} {
		if got := l.mayImport(edge[0], edge[1]); got != want {
			t.Errorf("%s may import %s: %t", edge[0], edge[1], got)
		}
	}
}

func TestTheDiagramShowsEveryDirectory(t *testing.T) {
	l := readLayers(testkit.Read(t, "../../../ARCHITECTURE.md"))
	for _, entry := range testkit.Value(os.ReadDir("../.."))(t) {
		if name := entry.Name(); l[name] == 0 && !slices.Contains(testOnly, name) {
			t.Errorf("internal/%s is missing from the diagram in ARCHITECTURE.md", name)
		}
		delete(l, entry.Name())
	}
	for name := range l {
		t.Errorf("the diagram in ARCHITECTURE.md shows %s, which is not in internal/", name)
	}
}

func TestImportsFollowTheLayers(t *testing.T) {
	l := readLayers(testkit.Read(t, "../../../ARCHITECTURE.md"))
	documented := map[string]bool{}
	for _, source := range parseSources(t) {
		name, internal := strings.CutPrefix(source.dir, "internal/")
		if slices.Contains(testOnly, directoryOf(name)) {
			continue
		}
		if internal {
			documented[name] = documented[name] || source.Doc != nil
		}
		for _, spec := range source.Imports {
			path, _ := strconv.Unquote(spec.Path.Value)
			switch {
			case slices.Contains(testOnly, directoryOf(strings.TrimPrefix(path, "kvd/internal/"))):
				t.Errorf("%s imports %s, which is only for tests", name, path)
			case strings.HasPrefix(path, "go.etcd.io/etcd/server"):
				t.Errorf("%s imports etcd's server module, which is only the oracle of the tests", name)
			case internal:
				l.checkImport(t, name, path)
				checkStateMachineImport(t, name, path)
			}
		}
	}
	for name, hasComment := range documented {
		if !hasComment {
			t.Errorf("%s has no package comment", name)
		}
	}
}

// checkImport checks one import of a package below internal/.
func (l layers) checkImport(t *testing.T, name, path string) {
	t.Helper()
	if imported, ours := strings.CutPrefix(path, "kvd/internal/"); ours && !l.mayImport(name, imported) {
		t.Errorf("%s imports %s, which is not below it", name, imported)
	}
	if strings.HasPrefix(path, "kvd/cmd/") {
		t.Errorf("%s imports %s, which belongs to the commands", name, path)
	}
	if path == "go.etcd.io/etcd/client/v3" && directoryOf(name) == "api" {
		t.Errorf("%s imports etcd's client, but a member serves its requests itself", name)
	}
	for prefix, lowest := range lowestImporter {
		servesGRPC := (name == "transport/rpc" || name == "transport/http2") && prefix == "google.golang.org/grpc"
		documentsFlags := name == "base/manual" && prefix == "github.com/spf13/pflag"
		if servesGRPC || documentsFlags {
			continue
		}
		if (path == prefix || strings.HasPrefix(path, prefix+"/")) && l[directoryOf(name)] < l[lowest] {
			t.Errorf("%s imports %s, which no directory below %s may import", name, path, lowest)
		}
	}
}

func checkStateMachineImport(t *testing.T, name, path string) {
	t.Helper()
	isModel := slices.Contains(model, name)
	if (isModel || name == "state") && slices.Contains(impure, path) {
		t.Errorf("%s imports %s; pass the value in", name, path)
	}
	if isModel && (slices.Contains(model, strings.TrimPrefix(path, "kvd/internal/")) || path == "go.etcd.io/etcd/api/v3/etcdserverpb") {
		t.Errorf("%s imports %s, which only the package state may combine with it", name, path)
	}
}
