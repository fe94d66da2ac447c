package daemon

import (
	"encoding/json"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/pki"
	"kvd/internal/storage/datadir"
	"kvd/internal/testkit"
)

// awaitSigners waits until the given number of members hold the CA keys.
func (c securedCluster) awaitSigners(t *testing.T, want int) {
	t.Helper()
	testkit.Within(t, firstValidity, "the number of signers", func() bool {
		return len(slices.DeleteFunc(slices.Clone(c), func(m *securedMember) bool { return !pki.Exists(m.files) })) == want
	})
}

// restart starts a stopped member with a short election timeout, and does not wait for it.
func (m *securedMember) restart(t *testing.T) {
	t.Helper()
	m.instance = run(t, Inputs{Config: configured(t, append(m.flags(), "--heartbeat-interval=200", "--election-timeout=2000")...)})
}

// expire gives a stopped member expired certificates for its existing key.
func (m *securedMember) expire(t *testing.T, holder *securedMember) {
	t.Helper()
	key := testkit.Value(pki.ParseKey([]byte(read(t, filepath.Join(m.dir, pki.TLSDirectory, pki.KeyFile)))))(t)
	past := &securedMember{files: newFiles(t)}
	testkit.Must(t, past.files.Write(pki.KeysFile, []byte(read(t, filepath.Join(holder.dir, pki.KeysFile)))))
	past.setLife(t, laterValidity, time.Nanosecond)
	a := testkit.Value(pki.Open(past.files))(t)
	made := testkit.Value(a.SignMember(key.Public(), pki.Identity{ID: m.firstID(), Name: m.name}))(t)
	testkit.Must(t, (&pki.Host{Files: m.files}).Write(made))
}

func newFiles(t *testing.T) pki.Files {
	t.Helper()
	root := testkit.Value(os.OpenRoot(t.TempDir()))(t)
	t.Cleanup(func() { root.Close() })
	return pki.Files{Dir: datadir.Dir{Root: root}}
}

// While the certificates are expired, the host that created the CA is lost, and the member without
// the CA keys returns at a different address.
func TestClusterRecoversAfterAllCertificatesHaveExpired(t *testing.T) {
	t.Parallel() // This test spends most of its time waiting.
	c := startSecured(t, 3)
	c.awaitSigners(t, 3)
	lost, holder, moved := c[0], c[1], c[2]
	for _, m := range c {
		testkit.Must(t, m.stop(t))
	}
	testkit.Must(t, moved.files.Remove(pki.KeysFile))
	holder.expire(t, lost)
	moved.expire(t, lost)
	l := testkit.Value(net.Listen("tcp", "127.0.0.2:0"))(t)
	moved.peer = l.Addr().String()
	testkit.Must(t, l.Close())
	for _, m := range []*securedMember{moved, holder} {
		m.restart(t)
	}
	moved.ready(t)
	holder.ready(t)
	client := testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{"https://" + moved.client}, TLS: c.clientConfig(t, "app"), Logger: zap.NewNop()}))(t)
	defer client.Close()
	testkit.Within(t, firstValidity, "the cluster writes", func() bool { return writeAndRead(client, "a", "1") == nil })
	testkit.Within(t, firstValidity, "the cluster knows the new address", func() bool {
		list, err := client.MemberList(t.Context())
		return err == nil && strings.Contains((*pb.MemberListResponse)(list).String(), moved.peer)
	})
}

func TestEveryMemberCreatesJoinTokens(t *testing.T) {
	t.Parallel()
	c := startSecured(t, 3)
	c.appointOperator(t)
	c.awaitSigners(t, 3)
	signer, without := c[1], c[2]
	answers := func(m *securedMember, method, path, question string, status int, want ...string) (said string) {
		t.Helper()
		// On a busy machine, the other members may lag.
		testkit.Within(t, firstValidity, m.name+" answers "+method+" "+path, func() bool {
			var got int
			got, said = m.administer(t, method, "/kvd/cluster/"+path, question)
			return got == status && !slices.ContainsFunc(want, func(text string) bool { return !strings.Contains(said, text) })
		})
		return said
	}
	answers(signer, http.MethodPut, "policy", `{"signers":"one"}`, http.StatusOK)
	c.awaitSigners(t, 1)
	var made struct{ ID, Token string }
	testkit.Must(t, json.Unmarshal([]byte(answers(without, http.MethodPost, "invitations", `{"ttl":"1h","uses":1}`, http.StatusOK)), &made))
	token := testkit.Value(pki.ParseToken(made.Token))(t)
	key, _, err := pki.NewKey()
	testkit.Must(t, err)
	joiner := &pki.JoinClient{Token: token, Key: key, Name: "four", PeerURL: "https://127.0.0.1:1"}
	testkit.Must(t, joiner.Check(t.Context()))
	for _, m := range c {
		answers(m, http.MethodGet, "invitations", "", http.StatusOK, made.ID)
	}
	answers(without, http.MethodDelete, "invitations/"+made.ID, "", http.StatusOK)
	if err := joiner.Check(t.Context()); err == nil || !strings.Contains(err.Error(), "it was revoked") {
		t.Errorf("after it was revoked: %v", err)
	}
	answers(without, http.MethodPost, "rotation", "{}", http.StatusConflict, "does not hold the CA keys: run the command where a signer runs: on ", signer.name)
	answers(without, http.MethodGet, "policy", "", http.StatusOK, `"signers":"one"`, `"holders":["`+signer.name+`"]`)
}

func TestKeysThatAreSealedElsewhereDoNotPreventStartup(t *testing.T) {
	files := newFiles(t)
	files.Secret = []byte("32 bytes that would be random...")
	testkit.Must(t, pki.Create(files, time.Now()))
	opened := testkit.Value(openCertificates(configured(t, "--data-dir="+files.Root.Name()), slog.New(slog.DiscardHandler)))(t)
	if opened.(*builtinCA).keyring.Locked() == nil {
		t.Error("the keyring is not locked")
	}
}
