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

func TestTheREADMELinksToTheExceptionsFromOneChangedImageLine(t *testing.T) {
	const link = "(docs/guides/containers.md#when-changing-the-image-is-not-enough)"
	for paragraph := range strings.SplitSeq(testkit.Read(t, "../../README.md"), "\n\n") {
		if text := strings.Join(strings.Fields(paragraph), " "); strings.Contains(text, "image line") {
			testkit.Contains(t, text, link)
		}
	}
	_, rest, _ := strings.Cut(testkit.Read(t, "../../docs/guides/containers.md"), "### When changing the image is not enough\n")
	section, _, _ := strings.Cut(rest, "\n#")
	testkit.Contains(t, section, "Bitnami", "shell", "force-new-cluster")
}
