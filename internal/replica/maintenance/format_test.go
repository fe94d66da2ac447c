package maintenance

import "testing"

// test/testdata/formats/README.md says how the file was made.
func TestFirstCopyMarkerIsRead(t *testing.T) {
	if got, want := readCopyMarker("testdata/1.13.0-dev/unverified-copy").snapshot(), uint64(100038); got != want {
		t.Errorf("the marker is for snapshot %d, want %d", got, want)
	}
}
