package browse

import (
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

func TestContendersAreDistinguishedFromOtherKeys(t *testing.T) {
	for _, c := range []struct {
		key, value string
		lease      int64
		want       bool
	}{
		{"job/1f", "candidate", 0x1f, true},
		{"job/694d81417b7a5a05", "", 7, true},
		{"job/694d81417b7a5a05", "", 0, true},
		{"job/694d81417b7a5a05", "10.0.0.1:80", 7, false},
		{"job/cafe", "", 7, false},
		{"job/0", "", 0, false},
	} {
		if got := isContender(&mvccpb.KeyValue{Key: []byte(c.key), Value: []byte(c.value), Lease: c.lease}); got != c.want {
			t.Errorf("%+v: got %t", c, got)
		}
	}
}
