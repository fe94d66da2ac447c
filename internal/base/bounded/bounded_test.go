package bounded_test

import (
	"bufio"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/base/bounded"
	"kvd/internal/testkit"
)

func TestInputIsReadWholeUpToTheLimitAndRejectedPastIt(t *testing.T) {
	text := strings.Repeat("x", 9999) + "\n"
	path := filepath.Join(t.TempDir(), "input")
	testkit.Must(t, os.WriteFile(path, []byte(text), 0o600))
	for name, read := range map[string]func(limit int64) ([]byte, error){
		"file":   func(limit int64) ([]byte, error) { return bounded.ReadFileUpTo(path, limit) },
		"stream": func(limit int64) ([]byte, error) { return bounded.ReadAll(strings.NewReader(text), limit) },
		"line": func(limit int64) ([]byte, error) {
			line, err := bounded.ReadLine(bufio.NewReader(strings.NewReader(text+"more")), limit)
			return []byte(line), err
		},
	} {
		if got, err := read(10_000); err != nil || string(got) != text {
			t.Errorf("%s at the limit: %d bytes, %v", name, len(got), err)
		}
		if _, err := read(9999); !bounded.IsTooLarge(err) {
			t.Errorf("%s past the limit: %v", name, err)
		}
	}
}

func TestEndlessFileIsRejectedByName(t *testing.T) {
	_, err := bounded.ReadConfig("/dev/zero")
	testkit.Contains(t, fmt.Sprint(err), "/dev/zero", "limit of 4.0 MiB")
}
