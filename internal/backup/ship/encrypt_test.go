package ship

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"kvd/internal/backup"
	"kvd/internal/testkit"
)

func TestKeyErrorNamesTheRequiredKey(t *testing.T) {
	right, wrong := testKey(1), testKey(2)
	_, sealed := backedUp(t, right)
	_, plain := backedUp(t)
	for _, test := range []struct {
		dir  string
		keys []*backup.Key
		want string // empty if the backup is readable
	}{
		{sealed, nil, "encrypted; specify the key file that contains key " + backup.Keys{right}.Name()},
		{sealed, []*backup.Key{wrong}, "encrypted with key " + backup.Keys{right}.Name() + ", but the key file contains only " + backup.Keys{wrong}.Name()},
		{sealed, []*backup.Key{wrong, right}, ""},
		{plain, []*backup.Key{right}, "omit the key file"},
	} {
		err := restoreError(t, test.dir, backup.PointInTime{}, test.keys...)
		var key *backup.KeyError
		if test.want == "" && err != nil || test.want != "" && (!errors.As(err, &key) || !strings.Contains(err.Error(), test.want)) {
			t.Errorf("%v, want ... %s", err, test.want)
		}
	}
}

// The test also checks that it finds the values in an unencrypted backup.
func TestEncryptedObjectContainsNoPlaintext(t *testing.T) {
	key := testKey(1)
	for _, keys := range []backup.Keys{nil, {key}} {
		secret := bytes.Repeat([]byte("0123456789abcdefghijklm"), 3)[:60]
		var b bytes.Buffer
		w, err := backup.NewObjectWriter(&b, backup.Header{}, keys.First(), backup.NewEncoder())
		testkit.Must(t, err)
		_, err = w.Write(secret)
		testkit.Must(t, errors.Join(err, w.Close()))
		if found := bytes.Contains(b.Bytes(), secret[:20]); found != (len(keys) == 0) {
			t.Errorf("with %d keys the value is readable: %v", len(keys), found)
		}
	}
}
