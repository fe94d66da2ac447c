package robust

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// In such a cluster, root has no password and gets no token, so the other members see only the host's
// certificates.
func TestWebUIOfAManagedHostShowsAllMembers(t *testing.T) {
	t.Parallel()
	one := newManagedCluster(t)[0]
	if said := one.MustKvctl("auth", "status"); !strings.Contains(said, "true") {
		t.Fatal(said)
	}
	var link struct{ URL string }
	var signedIn struct{ Session string }
	json.Unmarshal([]byte(one.MustKvctl("ui", "-w", "json")), &link)
	page, secret, _ := strings.Cut(link.URL, "#")
	ask := func(path, question string) []byte {
		r, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, page+"api/"+path, strings.NewReader(question))
		r.Header = http.Header{"Content-Type": {"application/json"}, "Authorization": {"Bearer " + signedIn.Session}}
		response := testkit.Value(http.DefaultClient.Do(r))(t)
		defer response.Body.Close()
		answer, _ := io.ReadAll(response.Body)
		return answer
	}
	json.Unmarshal(ask("sign-in", `{"link":"`+secret+`"}`), &signedIn)
	for path, want := range map[string]string{"cluster": `"healthy","detail":": 3 of 3 `, "findings": "3 members have identical data"} {
		testkit.Retry(t, "the page", func(context.Context) error {
			if answer := string(ask(path, `{"hashes":true}`)); !strings.Contains(answer, want) {
				return fmt.Errorf("%s: %s", path, answer)
			}
			return nil
		})
	}
}
