// Package structure_test enforces the rules for the structure of the code: which package may
// import which, size limits and statement style.
package structure_test

import (
	"slices"
	"strconv"
	"strings"
	"testing"
)

// A layer is a group of packages that may import the packages of lower layers. The packages of one
// layer are independent, except in a chain such as "a < b < c", in which each may import those before it.
type layer struct {
	name     string
	packages string // relative to internal/, separated by white space
}

// layers lists the lowest layer first. Directories group packages by subject, so one directory can span several layers.
var layers = []layer{
	{"utilities", `limit/admission api/apierror limit/usage base/atomicfile base/clock < systemd base/etcdversion base/invariant base/metric base/prefetch
		base/prose base/roff base/table base/bounded < base/textfile < base/pemfile < base/terminal < base/shell < base/terminal/progress
		base/bytesize base/threshold base/userpath base/wire
		state/kvhash cluster/procedure state/quorum health/notice health/symptom storage/entries storage/vfs
		backup/keyhistory cluster/hoststate pki/clientcert state/watch/eager transport/localhost transport/srv`},
	{"I/O", `credential replica/rolling logging limit/memlimit storage/datadir storage/store storage/wal
		transport/httpproxy transport/listen transport/http2 < transport/rpc`},
	{"model", `state/auth state/lease state/member state/mvcc`},
	{"state", `state`},
	{"engine", `replica replica/peer/address < replica/peer state/watch`},
	{"cluster changes", `cluster/survey < cluster/replace < cluster/autopilot < cluster/restart`},
	{"services", `api api/httpapi replica/maintenance
		backup/target < backup < backup/restore < backup/ship
		pki/parentca < pki/adminclient < pki < pki/admin
		proxy/keyrange < proxy/leasing < proxy proxy/tcpproxy`},
	{"startup and clients", `doctor < client/apiclient < client/apiclient/memberlist client/browse < client/keys bootstrap`},
	{"tools", `backup/restore/putback base/manual bootstrap/autorejoin config/etcdconfig < config client/support bootstrap/offline ui
		client/certdir client/loadtest client/mirror client/snapshotfile
		client/subprocess client/txnsyntax`},
	{"assembly", `backup/external provision/remote daemon/record < daemon provision/units`},
	{"provisioning", `provision provision/takeover`},
}

// pureLayers must be deterministic, so they must not import any of the impure packages.
var (
	pureLayers = []string{"model", "state"}
	impure     = []string{"os", "net", "sync", "math/rand", "math/rand/v2", "crypto/rand", "log/slog"}
)

// lowestImporter gives the lowest layer that may import a third-party package. For example, the
// model knows only mvccpb.KeyValue, and only services choose gRPC status codes.
var lowestImporter = map[string]string{
	"go.etcd.io/bbolt":                      "I/O",
	"github.com/soheilhy/cmux":              "I/O",
	"go.etcd.io/etcd/api/v3/authpb":         "model",
	"go.etcd.io/etcd/api/v3/mvccpb":         "model",
	"github.com/tidwall/btree":              "model",
	"go.etcd.io/etcd/api/v3/etcdserverpb":   "state",
	"google.golang.org/grpc":                "services",
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes": "services",
	"go.etcd.io/etcd/client/v3":             "startup and clients",
	"github.com/spf13/pflag":                "tools",
	"github.com/BurntSushi/toml":            "tools",
	"go.yaml.in/yaml/v3":                    "startup and clients",
}

// A position locates a package in the layers.
type position struct{ layer, chain, index int }

func positionsOf(layers []layer) map[string]position {
	positions := map[string]position{}
	for i, l := range layers {
		for j, chain := range strings.Fields(strings.ReplaceAll(l.packages, " < ", "<")) {
			for k, name := range strings.Split(chain, "<") {
				positions[name] = position{i, j, k}
			}
		}
	}
	return positions
}

func layerIndex(name string) int {
	return slices.IndexFunc(layers, func(l layer) bool { return l.name == name })
}

func mayImport(importer, imported string, positions map[string]position) bool {
	from, to := positions[importer], positions[imported]
	if from.layer != to.layer {
		return to.layer < from.layer
	}
	return from.chain == to.chain && to.index < from.index
}

func TestImportsWithinALayerStayInOneChain(t *testing.T) {
	positions := positionsOf([]layer{{"", "low"}, {"", "a/x < a/y < a a/z b"}, {"", "high"}})
	for edge, want := range map[[2]string]bool{
		{"a", "a/x"}: true, {"a/y", "a/x"}: true, {"a/x", "low"}: true, {"high", "a"}: true, {"high", "a/x"}: true,
		{"a/x", "a/y"}: false, {"a/x", "a"}: false, {"b", "a/x"}: false, {"low", "a/x"}: false, {"b", "a"}: false,
		{"a/z", "a/x"}: false,
	} {
		if got := mayImport(edge[0], edge[1], positions); got != want {
			t.Errorf("%s may import %s: %t", edge[0], edge[1], got)
		}
	}
}

func TestImportsFollowTheLayers(t *testing.T) {
	positions := positionsOf(layers)
	documented := map[string]bool{}
	for _, source := range parseSources(t) {
		name, internal := strings.CutPrefix(source.dir, "internal/")
		if strings.HasPrefix(name, "testkit") || strings.HasPrefix(name, "sim/") {
			continue // The product does not import them.
		}
		if _, known := positions[name]; internal && !known {
			t.Errorf("%s is in no layer; add it to the table", name)
		}
		documented[name] = documented[name] || source.Doc != nil
		for _, spec := range source.Imports {
			path, _ := strconv.Unquote(spec.Path.Value)
			switch {
			case strings.HasPrefix(path, "kvd/internal/testkit"), strings.HasPrefix(path, "kvd/internal/sim/"):
				t.Errorf("%s imports %s, which is only for tests", name, path)
			case strings.HasPrefix(path, "go.etcd.io/etcd/server"):
				t.Errorf("%s imports etcd's server module, which is only the oracle of the tests", name)
			case internal:
				checkImport(t, name, path, positions)
			}
		}
	}
	for name := range positions {
		if !documented[name] {
			t.Errorf("%s has no package comment", name)
		}
	}
}

// checkImport checks one import of a package below internal/.
func checkImport(t *testing.T, name, path string, positions map[string]position) {
	t.Helper()
	at := positions[name].layer
	if imported, ours := strings.CutPrefix(path, "kvd/internal/"); ours && !mayImport(name, imported, positions) {
		t.Errorf("%s imports %s, which is not below it", name, imported)
	}
	if strings.HasPrefix(path, "kvd/cmd/") {
		t.Errorf("%s imports %s, which belongs to the commands", name, path)
	}
	if slices.Contains(pureLayers, layers[at].name) && slices.Contains(impure, path) {
		t.Errorf("%s imports %s; pass the value in", name, path)
	}
	for prefix, lowest := range lowestImporter {
		if (name == "api/apierror" || name == "transport/rpc" || name == "transport/http2") && prefix == "google.golang.org/grpc" {
			continue // They implement the gRPC server, or define its statuses.
		}
		if (path == prefix || strings.HasPrefix(path, prefix+"/")) && at < layerIndex(lowest) {
			t.Errorf("%s imports %s, which no layer below %q may import", name, path, lowest)
		}
	}
}
