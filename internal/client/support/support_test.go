package support

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

const secretWord = "S3CRETword"

func TestBundleReportsWhyAConfigurationIsRejected(t *testing.T) {
	text, dirs, err := changedSettings([]byte(`{"valid": false, "faults": [{"key": "max-txn-ops", "problem": "many is no number"}]}`))
	if err != nil || len(dirs) > 0 || !strings.Contains(string(text), "kvd rejects") || !strings.Contains(string(text), "many is no number") {
		t.Errorf("%s, %q, %v", text, dirs, err)
	}
}

// The limit holds however large the cluster is, and even if the data is incompressible.
func TestASupportArchiveIsNeverLargerThan20MB(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	seed := testkit.Seed(t)
	noise := rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8)})
	a := &Archive{name: "kvd-support-x", created: time.Now(), scrub: newScrubber()}
	for i := range 30_000 {
		p := part{name: fmt.Sprintf("endpoints/%060d/metrics.txt", i), description: "/metrics"}
		if i < 40 {
			p.text = make([]byte, maxMetricsBytes)
			_, _ = noise.Read(p.text) // never fails
		}
		a.parts = append(a.parts, p)
	}
	var packed bytes.Buffer
	size, err := a.WriteTo(&packed)
	if err != nil || size != int64(packed.Len()) || size > 20_000_000 || size < 15_000_000 {
		t.Errorf("%d bytes, said to be %d (%v)", packed.Len(), size, err)
	}
	if c := testkit.Unpack(t, packed.Bytes())["CONTENTS"]; !strings.Contains(c, "would be larger than 20 MB") || !strings.HasSuffix(c, "the limit for this file is 1.0 MB]\n") {
		t.Errorf("the table of contents ends in %q", c[max(0, len(c)-300):])
	}
}

func TestPartIsTruncatedAtALineWithANote(t *testing.T) {
	a := &Archive{scrub: newScrubber()}
	p := a.redact(part{text: []byte("one\nhttp://u:" + secretWord + "@host\n"), limit: 24})
	if want := "one\n[truncated: the limit for this file is 24 B]\n"; string(p.text) != want || !p.truncated {
		t.Errorf("%q", p.text)
	}
}

// kvd's error messages quote the invalid value, which may be a secret.
func TestInvalidConfigurationIsReportedWithoutSecrets(t *testing.T) {
	text, _, err := changedSettings([]byte(`{"valid": false, "faults": [
		{"source": "a.toml:1:22", "key": "discovery-password", "problem": "expected value but found \"hunter\" instead", "suggestion": "strings need quotes"},
		{"source": "a.toml:2:1", "problem": "found \"hunter\" instead"},
		{"source": "a.toml:3:1", "key": "log-level", "problem": "invalid value \"loud\""}]}`))
	if err != nil || strings.Contains(string(text), "hunter") || !strings.Contains(string(text), "strings need quotes") || !strings.Contains(string(text), "a.toml:2:1") || !strings.Contains(string(text), `"loud"`) {
		t.Errorf("%s (%v)", text, err)
	}
}

// The operation hangs like one on a network file system whose server is gone, which cannot be
// interrupted.
func TestHungOperationTimesOut(t *testing.T) {
	hang := func() (int, error) { select {} }
	if _, err := withTimeout(t.Context(), 10*time.Millisecond, hang); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("after the limit: %v", err)
	}
	interrupted, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := withTimeout(interrupted, time.Hour, hang); !errors.Is(err, context.Canceled) {
		t.Errorf("when interrupted: %v", err)
	}
}
