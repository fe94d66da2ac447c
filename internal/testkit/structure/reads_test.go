package structure_test

import (
	"regexp"
	"strings"
	"testing"
)

func TestNoInputIsReadWholeWithoutALimit(t *testing.T) {
	whole := regexp.MustCompile(`\b((os|fs|[rR]oot)\.ReadFile|io\.ReadAll|tls\.LoadX509KeyPair|fmt\.Fscan\w*)\b|\.Read(String|Bytes|From)\(`)
	limited := regexp.MustCompile(`bounded\.NewReader|LimitReader|MaxBytesReader`)
	for _, source := range parseSources(t) {
		isForTests := strings.HasPrefix(source.dir, "internal/testkit") || strings.HasPrefix(source.dir, "internal/sim")
		if isForTests || source.dir == "internal/base/bounded" {
			continue
		}
		for i, line := range strings.Split(string(source.text), "\n") {
			if code, _, _ := strings.Cut(line, "// "); whole.MatchString(code) && !limited.MatchString(code) {
				t.Errorf("%s:%d: this read has no limit; use package bounded", source.path, i+1)
			}
		}
	}
}
