package store

import (
	"fmt"
	"testing"

	"kvd/internal/testkit"
)

// AllBuckets gives the conformance tests the buckets that Open creates.
var AllBuckets = buckets

// AllRows returns the rows of all buckets as text.
func AllRows(t *testing.T, s interface{ Read() (Reader, error) }) (rows []string) {
	t.Helper()
	r := testkit.Value(s.Read())(t)
	defer r.Close()
	for _, bucket := range buckets {
		r.Scan(bucket, nil, nil, func(key, value []byte) bool {
			rows = append(rows, fmt.Sprintf("%s/%s=%s", bucket, key, value))
			return true
		})
	}
	return rows
}
