package replica

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// test/testdata/formats/README.md says how the file was made.
func TestFirstRevisionAgesAreRead(t *testing.T) {
	dir := t.TempDir()
	testkit.Must(t, os.CopyFS(dir, os.DirFS("testdata/1.13.0-dev")))
	env := &environment{deps: Dependencies{Member: 0xdb8e890f1e9ea027, SampleFile: filepath.Join(dir, "revision-ages.json")}}
	c := newCompactor(Retention{Window: 30 * time.Second}, time.Now())
	openSampleFile(env, c, 4)
	var want []sample
	for i, age := range []time.Duration{12257967506, 9368829110, 6369268680, 3368375844} {
		want = append(want, sample{c.slot.Add(-age), int64(i + 1)})
	}
	if !slices.Equal(c.samples, want) {
		t.Errorf("got the samples %v, want %v", c.samples, want)
	}
}
