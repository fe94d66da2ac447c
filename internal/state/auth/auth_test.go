package auth

import (
	"strings"
	"testing"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

func load(t *testing.T, rows ...string) (*Users, error) {
	t.Helper()
	m := memstore.New()
	var b store.Batch
	for i := 0; i < len(rows); i += 2 {
		b.Put(store.Auth, []byte(rows[i]), []byte(rows[i+1]))
	}
	testkit.Must(t, m.Commit(store.ConsistentIndex{}, &b))
	r, err := m.Read()
	testkit.Must(t, err)
	defer r.Close()
	return Load(r)
}

func TestLoadReadsEnabledAndRevision(t *testing.T) {
	for name, c := range map[string]struct {
		rows     []string
		enabled  bool
		revision uint64
	}{
		"never written": {nil, false, 0},
		"fresh":         {[]string{"authRevision", "\x00\x00\x00\x00\x00\x00\x00\x01"}, false, 1},
		"off":           {[]string{"authEnabled", "\x00", "authRevision", "\x00\x00\x00\x00\x00\x00\x01\x02"}, false, 258},
		"on":            {[]string{"authEnabled", "\x01", "authRevision", "\x00\x00\x00\x00\x00\x00\x00\x05"}, true, 5},
	} {
		b, err := load(t, c.rows...)
		if err != nil || b.Now().Enabled() != c.enabled || b.Now().Revision() != c.revision {
			t.Fatalf("%s: %+v, %v", name, b, err)
		}
		if got := b.Now().WasEnabled(); got != (name == "on" || name == "off") {
			t.Errorf("%s: WasEnabled is %v", name, got)
		}
	}
}

func TestCorruptRowsAreRejected(t *testing.T) {
	for want, rows := range map[string][]string{
		"row authEnabled holds 02":      {"authEnabled", "\x02"},
		"row authEnabled holds 0100":    {"authEnabled", "\x01\x00"},
		"row authRevision has 1 bytes,": {"authRevision", "\x01"},
	} {
		if b, err := load(t, rows...); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, %v; want %q", b, err, want)
		}
	}
}

func TestTruncatedRecordsAreRejected(t *testing.T) {
	for _, c := range []struct {
		bucket     store.Bucket
		key, value string
	}{
		{store.AuthUsers, "ann", "\x0a\x03an"},
		{store.AuthRoles, "ops", "\x0a\x03op"},
		{store.Meta, tokenKeysRow, strings.Repeat("k", tokenKeySize-1)},
		{store.Meta, tokenKeysRow, strings.Repeat("k", tokenKeySize+1)},
	} {
		m := memstore.New()
		var b store.Batch
		b.Put(c.bucket, []byte(c.key), []byte(c.value))
		testkit.Must(t, m.Commit(store.ConsistentIndex{}, &b))
		if _, err := Load(testkit.Value(m.Read())(t)); err == nil || !strings.Contains(err.Error(), c.key) {
			t.Errorf("%s with %d bytes: got %v", c.key, len(c.value), err)
		}
	}
}

// The expected results are those of server/auth/store.go in etcd 3.5 and 3.7.
func TestUnknownFieldsOfAUserSurviveOnlyAGrant(t *testing.T) {
	const name, ops, root, unknown = "\x0a\x03ann", "\x1a\x03ops", "\x1a\x04root", "\x7a\x01x"
	for operation, c := range map[string]struct {
		change func(*Users, *store.Batch) error
		want   string
	}{
		"grant":       {func(us *Users, b *store.Batch) error { return us.GrantRole("ann", Root, b) }, name + ops + root + unknown},
		"revoke":      {func(us *Users, b *store.Batch) error { return us.RevokeRole("ann", "ops", b) }, name},
		"delete role": {func(us *Users, b *store.Batch) error { return us.DeleteRole("ops", b) }, name},
		"password":    {func(us *Users, b *store.Batch) error { return us.SetPassword("ann", []byte("p"), b) }, name + "\x12\x01p" + ops},
	} {
		m := memstore.New()
		var before, after store.Batch
		before.Put(store.AuthUsers, []byte("ann"), []byte(name+ops+unknown))
		before.Put(store.AuthRoles, []byte("ops"), []byte("\x0a\x03ops"))
		testkit.Must(t, m.Commit(store.ConsistentIndex{}, &before))
		us := testkit.Value(Load(testkit.Value(m.Read())(t)))(t)
		testkit.Must(t, c.change(us, &after))
		testkit.Must(t, m.Commit(store.ConsistentIndex{}, &after))
		if got := testkit.Value(m.Read())(t).Value(store.AuthUsers, []byte("ann")); string(got) != c.want {
			t.Errorf("%s: the row is %q, want %q", operation, got, c.want)
		}
	}
}
