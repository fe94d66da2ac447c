package target

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestInvalidURLErrorShowsTheCorrectForm(t *testing.T) {
	for url, want := range map[string]string{
		"":                     "has no scheme; want file:///DIRECTORY",
		"/mnt/backup":          "has no scheme; want file:///DIRECTORY",
		"http://x/y":           `has the scheme "http"`,
		"file://mnt/backup":    "three slashes: file:///mnt/backup",
		"file:///":             "does not name a directory",
		"file:relative":        "does not name a directory",
		"file:///a?b":          "write %3F",
		"s3:bucket":            "does not name a bucket",
		"s3://":                "does not name a bucket",
		"s3://host:9000/b":     "?endpoint=https://HOST:PORT",
		"s3://key:secret@b/p":  "AWS_ACCESS_KEY_ID",
		"s3://b?endpoint=host": "not a server address",
		// A slash in the secret, which is common, makes the URL invalid.
		"s3://key:a/secret+x@b/p":                      "AWS_ACCESS_KEY_ID",
		"https://key:secret@host/b":                    `has the scheme "https"`,
		"s3://b?endpoint=https://key:secret@h":         "not a server address",
		"s3://b?x=1":                                   "only endpoint, region, addressing and credentials",
		"s3://b?addressing=dns":                        "addressing=virtual",
		"s3://b?credentials=key:secret":                "want credentials=web-identity",
		"s3://b?endpoint=https://h&endpoint=https://i": "each once",
		"%zz": "is not a URL",
	} {
		err := Check(url)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want ... %s", url, err, want)
		}
		if err != nil && strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: %v shows a secret", url, err)
		}
	}
	for _, url := range []string{"file:///mnt/backup", "file:///a%3Fb/", "s3://b", "s3://b/p/q", "s3://b/p?endpoint=http://localhost:9000&region=x"} {
		if err := Check(url); err != nil {
			t.Errorf("%s: %v", url, err)
		}
	}
}

func TestSiblingURLIncrementsTheSuffix(t *testing.T) {
	for url, want := range map[string]string{
		"file:///mnt/backup/kvd":          "file:///mnt/backup/kvd-2",
		"file:///mnt/backup/kvd-2/":       "file:///mnt/backup/kvd-3",
		"file:///b":                       "file:///b-2",
		"s3://b":                          "s3://b/2",
		"s3://b/?region=x":                "s3://b/2?region=x",
		"s3://b/p-9?endpoint=https://h/":  "s3://b/p-10?endpoint=https://h/",
		"s3://b/cluster-8e9e05c52164694d": "s3://b/cluster-8e9e05c52164694d-2",
		"s3://b/p-20261220":               "s3://b/p-20261220-2",
	} {
		if got := SiblingURL(url); got != want {
			t.Errorf("%s: %s, want %s", url, got, want)
		}
		testkit.Must(t, Check(want))
	}
}

// names returns the sorted names of the objects in a folder.
func names(t testing.TB, at Target, folder string) (all []string) {
	t.Helper()
	objects := testkit.Value(at.List(context.Background(), folder))(t)
	for _, o := range objects {
		all = append(all, o.Name)
	}
	slices.Sort(all)
	return all
}

func TestDirectoryStoresObjectsWithoutOverwriting(t *testing.T) {
	ctx, dir := context.Background(), t.TempDir()
	at := testkit.Value(Parse("file://" + dir))(t)
	testkit.Must(t, at.Create(ctx, "a", strings.NewReader("one"), 3))
	testkit.Must(t, at.Create(ctx, "f/b", strings.NewReader("two"), -1))
	if err := at.Create(ctx, "f/b", strings.NewReader("other"), 5); !errors.Is(err, ErrExists) {
		t.Errorf("%v, want ErrExists", err)
	}
	broken := errors.New("broken")
	if err := at.Create(ctx, "f/c", io.MultiReader(strings.NewReader("half"), failing{broken}), -1); !errors.Is(err, broken) {
		t.Errorf("%v, want the reader's error", err)
	}
	from := testkit.Value(at.Open(ctx, "f/b"))(t)
	text, err := io.ReadAll(from)
	testkit.Must(t, errors.Join(err, from.Close()))
	if string(text) != "two" {
		t.Errorf("f/b has %q", text)
	}
	if got := names(t, at, ""); !slices.Equal(got, []string{"a", "f/"}) {
		t.Errorf("%q", got)
	}
	if got := names(t, at, "f"); !slices.Equal(got, []string{"b"}) {
		t.Errorf("%q", got)
	}
	if got := names(t, at, "none"); got != nil {
		t.Errorf("%q", got)
	}
	if _, err := at.Open(ctx, "none"); !errors.Is(err, ErrNotFound) {
		t.Errorf("%v, want ErrNotFound", err)
	}
	testkit.Must(t, errors.Join(at.Remove(ctx, "a"), at.Remove(ctx, "a")))
	left := testkit.Value(os.ReadDir(filepath.Join(dir, "f")))(t)
	if len(left) != 1 {
		t.Errorf("%d files in f: something was left over", len(left))
	}
}

// Files that are still being written must not be removed.
func TestAbandonedTempFilesAreRemoved(t *testing.T) {
	ctx, dir := context.Background(), t.TempDir()
	at := testkit.Value(Parse("file://" + dir))(t)
	testkit.Must(t, at.Create(ctx, "f/a", strings.NewReader("x"), 1))
	old := time.Now().Add(-time.Hour)
	for name, age := range map[string]time.Time{"f/.writing-1": old, ".writing-2": old, "f/.writing-3": time.Now(), "f/a": old} {
		path := filepath.Join(dir, name)
		f, err := os.OpenFile(path, os.O_CREATE, 0o600)
		testkit.Must(t, errors.Join(err, f.Close(), os.Chtimes(path, age, age)))
	}
	testkit.Must(t, at.RemoveIncomplete(ctx, time.Now().Add(-time.Minute), func(string) bool { return true }))
	for folder, want := range map[string]int{"f": 2, "": 1} {
		if left, err := os.ReadDir(filepath.Join(dir, folder)); err != nil || len(left) != want {
			t.Errorf("%q: %d files are left, %v", folder, len(left), err)
		}
	}
	testkit.Must(t, errors.Join(os.Remove(filepath.Join(dir, "f/.writing-3")), at.Remove(ctx, "f/a")))
	if _, err := os.Stat(filepath.Join(dir, "f")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the folder is left over: %v", err)
	}
}

type failing struct{ err error }

func (f failing) Read([]byte) (int, error) { return 0, f.err }

// If the directory were created, the backup would fill the disk that holds the mount point.
func TestMissingRootDirectoryIsNotCreated(t *testing.T) {
	at, err := Parse("file://" + t.TempDir() + "/not-mounted")
	testkit.Must(t, err)
	err = at.Create(context.Background(), "f/a", strings.NewReader("x"), 1)
	if !errors.Is(err, os.ErrNotExist) || !strings.Contains(err.Error(), "mount") {
		t.Errorf("%v", err)
	}
	if _, err := at.List(context.Background(), ""); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("%v", err)
	}
}
