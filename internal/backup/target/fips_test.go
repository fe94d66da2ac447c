package target

import (
	"crypto/fips140"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestBucketWorksInFIPSOnlyMode(t *testing.T) {
	testkit.InFIPSOnlyMode(t, func() {
		withStore(t, func(t *testing.T, s *store) {
			s.follow(func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc) {
				fips140.WithoutEnforcement(func() { next(w, r) }) // only for the server
			})
			at := s.bucket()
			testkit.Contains(t, fmt.Sprint(at.Remove(t.Context(), "a")), "too short for GODEBUG=fips140=only")
			s.secret = strings.Repeat("s", minFIPSSecretBytes)
			t.Setenv("AWS_SECRET_ACCESS_KEY", s.secret)
			for name, content := range map[string]string{"single": "x", "multipart": strings.Repeat("x", 2*smallPiece+1)} {
				testkit.Must(t, at.Create(t.Context(), name, strings.NewReader(content), -1))
				object := testkit.Value(at.Open(t.Context(), name))(t)
				if got := testkit.Value(io.ReadAll(object))(t); string(got) != content {
					t.Errorf("%s has %d bytes", name, len(got))
				}
				object.Close()
				testkit.Must(t, at.Remove(t.Context(), name))
			}
		})
	})
}
