package docs

import (
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestContainerReferenceShowsTheShippedFiles(t *testing.T) {
	page := testkit.Read(t, "../../docs/reference/containers.md")
	for _, name := range []string{"compose.yaml", "kubernetes.yaml"} {
		// The first line refers to the guide.
		_, content, _ := strings.Cut(testkit.Read(t, "../../packaging/containers/"+name), "\n")
		if !strings.Contains(page, "```yaml\n"+content+"```\n") {
			t.Errorf("docs/reference/containers.md does not show the current packaging/containers/%s", name)
		}
	}
}
