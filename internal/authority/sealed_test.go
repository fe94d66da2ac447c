package authority

import (
	"bytes"
	"strings"
	"testing"
	"time"
)

func TestSealedKeysAreOfUseWithTheirSecretAlone(t *testing.T) {
	v := newFleet(t)
	files := v.holder().Files
	sealed := files
	sealed.Secret = []byte("0123456789abcdef0123456789abcdef")
	a, err := Open(sealed) // seals what was written before there was a secret
	must(t, err)
	text, err := files.Read(KeysFile)
	must(t, err)
	if bytes.Contains(text, []byte("PRIVATE KEY")) {
		t.Error("the keys can be read")
	}
	a.now = func() time.Time { return v.now }
	must(t, a.Rotate())
	must(t, v.pass(a))
	if again, err := Open(sealed); err != nil || again.current().step != SignNew {
		t.Errorf("it is not read again: %v", err)
	}
	if _, err := NewTokenStore(files).List(v.now); err != nil {
		t.Error(err)
	}
	if _, _, err := NewTokenStore(files).Create([]string{"127.0.0.1:1"}, time.Hour, 1, v.now); err != nil {
		t.Errorf("an invitation takes no key: %v", err)
	}
	for want, secret := range map[string][]byte{
		"LoadCredentialEncrypted=": nil, "with another secret": []byte("another one that is long enough"), "has 5 bytes": []byte("short"),
	} {
		files.Secret = secret
		if _, err := Open(files); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("want %q, got %v", want, err)
		}
	}
}
