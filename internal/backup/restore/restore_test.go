package restore

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

func TestFullDiskErrorHasARemedyForRestores(t *testing.T) {
	err := ExplainMemberSpace(fmt.Errorf("%w; nothing that was acknowledged is lost", syscall.ENOSPC), "data")
	if testkit.Contains(t, err.Error(), "not enough space in data", "twice"); strings.Contains(err.Error(), "acknowledged") {
		t.Error(err)
	}
}
