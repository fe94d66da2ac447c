package backup

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func testKey(n byte) *Key { return NewKey(bytes.Repeat([]byte{n}, KeyBytes)) }

// The test ignores the outer digest, because an attacker who can write to a target can recompute
// it.
func TestModifiedChunksAreRejected(t *testing.T) {
	key := testKey(1)
	const whole = chunkBytes + 16
	for _, size := range []int{0, 1, chunkBytes - 1, chunkBytes, chunkBytes + 1, 3 * chunkBytes} {
		plain := make([]byte, size)
		for i := range plain {
			plain[i] = byte(i * 7 / 3)
		}
		salt, tag := newEncryptionHeader(key), []byte("tag of the head")
		var to bytes.Buffer
		s := newEncrypter(&to, key, salt, tag)
		_, err := io.Copy(struct{ io.Writer }{s}, bytes.NewReader(plain))
		testkit.Must(t, errors.Join(err, s.close()))
		read := func(sealed, tag []byte) ([]byte, error) {
			return io.ReadAll(newDecrypter(bytes.NewReader(sealed), key, salt, tag))
		}
		full := to.Bytes()
		if got, err := read(full, tag); err != nil || !bytes.Equal(got, plain) {
			t.Errorf("%d bytes: %d came back, %v", size, len(got), err)
		}
		flipped := bytes.Clone(full)
		flipped[len(flipped)/2] ^= 1
		changed := map[string][]byte{"flipped": flipped, "empty": nil, "cut": full[:len(full)-1], "longer": append(bytes.Clone(full), 0)}
		if len(full) > whole {
			changed["without its end"] = full[:whole]
			changed["without its beginning"] = full[whole:]
		}
		if len(full) >= 2*whole {
			changed["swapped"] = append(append(bytes.Clone(full[whole:2*whole]), full[:whole]...), full[2*whole:]...)
		}
		for what, sealed := range changed {
			if _, err := read(sealed, tag); !errors.Is(err, errDecrypt) {
				t.Errorf("%d bytes, %s: %v", size, what, err)
			}
		}
		if _, err := read(full, []byte("another head")); !errors.Is(err, errDecrypt) {
			t.Errorf("%d bytes below another head: %v", size, err)
		}
	}
}

func TestKeyFileIsParsedOrExplainsItsFormat(t *testing.T) {
	const one, two = "0101010101010101010101010101010101010101010101010101010101010101", "0202020202020202020202020202020202020202020202020202020202020202"
	for text, want := range map[string]struct {
		keys  int
		fault string
	}{
		one + "\n":                            {keys: 1},
		"# new\n" + two + "\n\n# old\n" + one: {keys: 2},
		"":                                    {fault: "contains no key; generate one"},
		"secret\n":                            {fault: "want 64 hexadecimal digits"},
		one[:60]:                              {fault: "want 64 hexadecimal digits"},
	} {
		path := filepath.Join(t.TempDir(), "keys")
		testkit.Must(t, os.WriteFile(path, []byte(text), 0o600))
		keys, err := ReadKeys(path)
		if len(keys) != want.keys || (err == nil) != (want.fault == "") || err != nil && !strings.Contains(err.Error(), want.fault) {
			t.Errorf("%q: %d keys, %v, want %+v", text, len(keys), err, want)
		}
		if err != nil && strings.Contains(err.Error(), "secret") {
			t.Errorf("%v shows what may be a key", err)
		}
	}
	if keys, err := ReadKeys(""); keys != nil || err != nil {
		t.Errorf("%v, %v without a file", keys, err)
	}
}

func TestKeyFileMayHaveAByteOrderMark(t *testing.T) {
	key, names := strings.Repeat("ab", KeyBytes), map[string]bool{}
	utf16 := "\xff\xfe" + strings.Join(strings.Split(key+"\r\n", ""), "\x00") + "\x00"
	for _, text := range []string{key, "\ufeff" + key + "\r\n", "\ufeff# comment\n" + key, "# Schl\xfcssel\n" + key, utf16} {
		path := filepath.Join(t.TempDir(), "key")
		testkit.Must(t, os.WriteFile(path, []byte(text), 0o600))
		names[testkit.Value(ReadKeys(path))(t).Name()] = true
	}
	if len(names) != 1 {
		t.Errorf("the files have different keys: %v", names)
	}
}
