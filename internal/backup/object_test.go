package backup_test

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"kvd/internal/backup"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
	"kvd/internal/testkit/backuptest/shiptest"
)

func TestKeyErrorNamesTheRequiredKey(t *testing.T) {
	right, wrong := backuptest.NewKey(1), backuptest.NewKey(2)
	sealed := shiptest.Backup(t, right)
	plain := shiptest.Backup(t)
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
		err := backuptest.RestoreError(t, test.dir, backup.PointInTime{}, test.keys...)
		var key *backup.KeyError
		if test.want == "" && err != nil || test.want != "" && (!errors.As(err, &key) || !strings.Contains(err.Error(), test.want)) {
			t.Errorf("%v, want ... %s", err, test.want)
		}
	}
}

// The test also checks that it finds the values in an unencrypted backup.
func TestEncryptedObjectContainsNoPlaintext(t *testing.T) {
	key := backuptest.NewKey(1)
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

func TestIsOwnNameAcceptsOnlyBackupObjects(t *testing.T) {
	p := backup.Object{Generation: backup.GenerationName(1, 2), Kind: backup.KindSnapshot, Time: backuptest.Minute(0)}
	for name, own := range map[string]bool{p.Name(): true, backup.IdentityName: true, "films/long.mp4": false, "other/" + p.Name(): false, p.Generation + "/notes": false} {
		if backup.IsOwnName(name) != own {
			t.Errorf("%s is its own: %v", name, !own)
		}
	}
}
