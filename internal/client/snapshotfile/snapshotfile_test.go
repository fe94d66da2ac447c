package snapshotfile

import (
	"bytes"
	"context"
	"crypto/sha256"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/testkit"
)

func TestTrailingHashIsIndependentOfWriteSizes(t *testing.T) {
	seed := testkit.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	for range 200 {
		body := make([]byte, 512*r.IntN(20))
		for i := range body {
			body[i] = byte(r.Uint32())
		}
		sum := sha256.Sum256(body)
		whole := append(slices.Clone(body), sum[:]...)
		damaged := slices.Clone(whole)
		damaged[r.IntN(len(damaged))]++

		check := func(b []byte) error {
			sum, size := newTrailingHash(), int64(len(b))
			for len(b) > 0 {
				n := 1 + r.IntN(min(len(b), 700))
				if _, err := sum.Write(b[:n]); err != nil {
					t.Fatal(err)
				}
				b = b[n:]
			}
			return sum.check(size)
		}
		if err := check(whole); err != nil {
			t.Errorf("%d good bytes: %v", len(whole), err)
		}
		if check(damaged) == nil {
			t.Errorf("%d bytes, one of them wrong, were taken", len(damaged))
		}
		if check(body) == nil {
			t.Errorf("%d bytes without a hash were taken", len(body))
		}
	}
}

// blankSnapshot serves a snapshot of zeros.
type blankSnapshot struct{ clientv3.Maintenance }

func (blankSnapshot) SnapshotWithVersion(context.Context) (*clientv3.SnapshotResponse, error) {
	body := make([]byte, 512)
	sum := sha256.Sum256(body)
	return &clientv3.SnapshotResponse{Snapshot: io.NopCloser(bytes.NewReader(append(body, sum[:]...)))}, nil
}

type noProgress struct{ io.Writer }

func (noProgress) Clear() {}

func TestSnapshotIsPrivateEvenIfItReplacesAPublicFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "snapshot.db")
	testkit.Must(t, os.WriteFile(path, nil, 0o600))
	testkit.Must(t, os.Chmod(path, 0o644))
	o := Options{
		Logger:        zap.NewNop(),
		Inspect:       func() (int64, bool) { return 0, false },
		StartProgress: func(int64) Progress { return noProgress{io.Discard} },
	}
	testkit.Value(Save(t.Context(), o, &clientv3.Client{Maintenance: blankSnapshot{}}, path))(t)
	if mode := testkit.Value(os.Stat(path))(t).Mode(); mode != 0o640 {
		t.Errorf("the mode is %v", mode)
	}
}
