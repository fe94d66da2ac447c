package api

import (
	"errors"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestDefragmentIsRejectedWithoutDiskSpace(t *testing.T) {
	s := newFakeMember(t)
	_, a := serving(t, s, Options{})
	if _, err := a.maintenance.defragment(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	before := s.file.Size()
	var asked int64
	a.maintenance.checkDiskSpace = func(bytes int64) error {
		asked = bytes
		return errors.New("5 bytes are free, and 7 are needed")
	}
	_, err := a.maintenance.defragment(t.Context(), nil, nil)
	if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "5 bytes are free, and 7 are needed") {
		t.Errorf("it says %v", err)
	}
	if want := s.file.InUse() + int64(s.Pending()); asked != want || s.file.Size() != before {
		t.Errorf("the disk was checked for %d bytes, want %d", asked, want)
	}
}
