package state

import (
	"errors"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
)

// attributes35 and version35 are entries that etcd 3.5 wrote.
const (
	attributes35 = "\x08\x81\xf4\x8c\xd1\xc9\xd1\xa8\xdd\xf5\x01\x12\x03PUT\x1a&/0/members/e2cb0d5a74f1f5ba/attributes" +
		"\"5{\"name\":\"n1\",\"clientURLs\":[\"http://127.0.0.1:33001\"]}" + rest35
	version35 = "\x08\x82\xf4\x8c\xd1\xc9\xd1\xa8\xdd\xf5\x01\x12\x03PUT\x1a\x0a/0/version\"\x053.5.0" + rest35
	rest35    = "(\x002\x008\x00H\x00P\x00X\x00`\x00h\x00p\x00x\x00\x80\x01\x00"
)

func TestDecodeLegacyRequestsOfEtcd35(t *testing.T) {
	for _, c := range []struct {
		data string
		want Legacy
	}{
		{attributes35, Legacy{0xf5baa28c9a233a01, "PUT", "/0/members/e2cb0d5a74f1f5ba/attributes", `{"name":"n1","clientURLs":["http://127.0.0.1:33001"]}`}},
		{version35, Legacy{0xf5baa28c9a233a02, "PUT", "/0/version", "3.5.0"}},
	} {
		r, l, err := Decode([]byte(c.data))
		if err != nil || r == nil || l == nil || *l != c.want {
			t.Errorf("%v, %+v, %v; want %+v", r, l, err, c.want)
		}
	}
}

func TestDecodeRejectsOtherV2Requests(t *testing.T) {
	request := func(method, path string) []byte {
		b := protowire.AppendVarint(protowire.AppendTag(nil, 1, protowire.VarintType), 7)
		b = protowire.AppendString(protowire.AppendTag(b, 2, protowire.BytesType), method)
		return protowire.AppendString(protowire.AppendTag(b, 3, protowire.BytesType), path)
	}
	if _, l, err := Decode(request("PUT", "/0/version")); err != nil || l == nil {
		t.Fatalf("the known one: %v, %v", l, err)
	}
	if _, _, err := Decode(request("PUT", "/1/service/leader")); !errors.Is(err, ErrV2) || !strings.Contains(err.Error(), `PUT "/1/service/leader"`) {
		t.Errorf("a key of the v2 API is not named as one: %v", err)
	}
	if _, _, err := Decode([]byte{0xff}); errors.Is(err, ErrV2) {
		t.Errorf("corruption is reported as a v2 request: %v", err)
	}
	for name, data := range map[string][]byte{
		"a key":                    request("PUT", "/1/a"),
		"a key named version":      request("PUT", "/1/app/version"),
		"a key named attributes":   request("PUT", "/1/members/1/attributes"),
		"a deletion":               request("DELETE", "/0/members/1/attributes"),
		"an expiry":                request("SYNC", "/"),
		"a member's peers":         request("PUT", "/0/members/1/raftAttributes"),
		"a member's version":       request("PUT", "/0/members/1/version"),
		"attributes of nobody":     request("PUT", "/0/attributes"),
		"a request that was cut":   []byte(version35)[:len(version35)-1],
		"a path that is a number":  protowire.AppendVarint(append(request("PUT", "/0/version"), 3<<3), 1),
		"nothing that is a record": {0xff},
	} {
		if r, l, err := Decode(data); err == nil {
			t.Errorf("%s is taken: %v, %v", name, r, l)
		}
	}
}

// etcd up to 3.5 expires v2 keys with SYNC, and serves health checks with QGET. Neither has a path,
// and both decode as commands.
func TestV2ExpiryAndHealthCheckChangeNothing(t *testing.T) {
	for _, method := range []string{"SYNC", "QGET"} {
		r, l, err := Decode([]byte("\x08\x07\x12\x04" + method + "\x1a\x00\"\x00" + rest35))
		if err != nil || l != nil {
			t.Fatalf("%s: %v, %v", method, l, err)
		}
		c := newSession(t)
		before := c.machine.Revision()
		if out := c.apply(r); out.Fatal != nil || c.machine.Revision() != before {
			t.Errorf("%s: %+v, revision %d", method, out, c.machine.Revision())
		}
	}
}
