package docs

import (
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestContainerGuideShowsTheShippedFiles(t *testing.T) {
	guide := testkit.Read(t, "../../docs/guides/kubernetes.md")
	for _, name := range []string{"compose.yaml", "kubernetes.yaml"} {
		// The first line refers to the guide.
		_, content, _ := strings.Cut(testkit.Read(t, "../../packaging/containers/"+name), "\n")
		if !strings.Contains(guide, "```yaml\n"+content+"```\n") {
			t.Errorf("docs/guides/kubernetes.md does not show the current packaging/containers/%s", name)
		}
	}
}
