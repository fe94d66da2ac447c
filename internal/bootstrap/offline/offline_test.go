package offline

import (
	"context"
	"errors"
	"testing"
	"time"

	"kvd/internal/bootstrap"
	"kvd/internal/testkit"
)

// An unlimited wait for a member to stop can be canceled.
func TestUnlimitedLockWaitCanBeCanceled(t *testing.T) {
	dir := newUsedMember(t)
	m := testkit.Value(bootstrap.Open(t.Context(), options(dir)))(t)
	defer m.Close()
	for name, work := range map[string]func(context.Context) error{
		"check":  func(ctx context.Context) error { _, err := CheckMember(ctx, options(dir), Options{}); return err },
		"defrag": func(ctx context.Context) error { _, err := Defrag(ctx, options(dir), Options{}); return err },
		"restore": func(ctx context.Context) error {
			at := options(dir)
			r := Restore{Snapshot: at.Paths().Database, Member: options(t.TempDir()), Unverified: true}
			_, err := r.Run(ctx, Options{})
			return err
		},
	} {
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		done := make(chan error, 1)
		go func() { done <- work(ctx) }()
		select {
		case err := <-done:
			if !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("%s: %v", name, err)
			}
		case <-time.After(time.Minute):
			t.Errorf("%s keeps waiting", name)
		}
		cancel()
	}
}
