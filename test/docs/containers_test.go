package docs

import (
	"regexp"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// TestContainerGuidesNameTheShippedFiles compares the guides with packaging/containers. The tests that run the
// guides' commands need container engines, whereas this one runs anywhere.
func TestContainerGuidesNameTheShippedFiles(t *testing.T) {
	const dir = "../../packaging/containers/"
	guides := testkit.Read(t, "../../docs/guides/containers.md") + testkit.Read(t, "../../docs/guides/container-recovery.md")
	for _, name := range []string{"compose.yaml", "kubernetes.yaml"} {
		testkit.Contains(t, guides, "`packaging/containers/"+name+"`")
		testkit.Contains(t, testkit.Read(t, dir+name), "docs/guides/containers.md")
	}
	for _, script := range []string{"compose-admin", "kubernetes-admin"} {
		help := testkit.Output(t, dir+script, "--help")
		offered := regexp.MustCompile(`(?m)^  ([a-z-]+) `).FindAllStringSubmatch(help, -1)
		if len(offered) == 0 {
			t.Fatalf("%s offers no command:\n%s", script, help)
		}
		for _, command := range offered {
			testkit.Contains(t, guides, "./"+script+" "+command[1])
		}
		for _, command := range regexp.MustCompile(`\./`+script+` ([a-z-]+)`).FindAllStringSubmatch(guides, -1) {
			testkit.Contains(t, help, "\n  "+command[1]+" ")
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
