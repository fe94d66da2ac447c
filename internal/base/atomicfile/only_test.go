package atomicfile

import (
	"bytes"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// directCallers lists the files that may call Rename or CreateTemp directly, with the reason for each.
var directCallers = map[string]string{
	"atomicfile/atomicfile.go": "it is the one way",
	"vfs/os.go":                "wal needs a file system that its tests can crash",
	"datadir/datadir.go":       "it moves directories",
	"datadir/move.go":          "it moves directories",
	"datadir/stage.go":         "it moves directories",
	"store/replace.go":         "it swaps a database that is open, between the rename and the sync",
	"store/defragment.go":      "it swaps a database that is open, between the rename and the sync",
	"replica/install.go":       "a received snapshot is verified before it is known whether it gets a name",
	"keys/file.go":             "its spool file is unlinked at once, and replaces nothing",
	"restore/reader.go":        "its scratch files are unlinked at once, and replace nothing",
	"target/directory.go":      "an object of a backup must never replace another one",
}

func TestOtherPackagesReplaceFilesThroughThisOne(t *testing.T) {
	call := regexp.MustCompile(`\b(os\.(Rename|CreateTemp)|(?i:root)\.Rename|(unix|syscall)\.Rename\w*)\(`)
	top := testkit.Value(filepath.Abs("."))(t)
	for filepath.Base(top) != "internal" {
		top = filepath.Dir(top)
	}
	seen := false
	for _, dir := range []string{top, filepath.Join(top, "..", "cmd")} {
		testkit.Must(t, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
			if err != nil || filepath.Ext(path) != ".go" || strings.HasSuffix(path, "_test.go") || strings.Contains(path, "/testkit/") {
				return err
			}
			text := testkit.Value(os.ReadFile(path))(t)
			if !bytes.Contains(text, []byte(".Rename")) && !bytes.Contains(text, []byte(".CreateTemp")) {
				return nil // Skip the slow regular expression.
			}
			found := call.Find(text)
			seen = seen || found != nil
			if found != nil && directCallers[filepath.Base(filepath.Dir(path))+"/"+filepath.Base(path)] == "" {
				t.Errorf("%s calls %s…): use package atomicfile", path, found)
			}
			return nil
		}))
	}
	if !seen {
		t.Error("not even this package's own rename was found")
	}
}
