package daemon

import (
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/pki/admin"
	"kvd/internal/state/auth"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// walkLocalEndpoints calls visit for each endpoint that a member's local socket can serve.
func walkLocalEndpoints(visit func(method, path string)) {
	for _, row := range localEndpoints(&builtinCA{admin: &admin.Server{TLSDir: "tls"}}, nil, nil) {
		method, path, _ := strings.Cut(row.pattern, " ")
		visit(method, strings.NewReplacer("{", "", "}", "").Replace(path))
	}
}

func TestLocalEndpointsRequireAnAdministrator(t *testing.T) {
	t.Parallel()
	c := startSecured(t, 1)
	m := c[0]
	web := &http.Client{Transport: &http.Transport{TLSClientConfig: c.clientConfig(t, "root"), DisableKeepAlives: true}}
	walkLocalEndpoints(func(method, path string) {
		r := testkit.Value(http.NewRequestWithContext(t.Context(), method, "https://"+m.client+path, nil))(t)
		if status, _, _ := roundTrip(t, web, r); status != http.StatusNotFound {
			t.Errorf("%s %s on the port for clients: %d", method, path, status)
		}
		_, said := m.administer(t, method, path, "{}")
		// A sign-in link expires when authentication is enabled.
		lasts := method != http.MethodGet && path != "/kvd/cluster/ui"
		if refused := strings.Contains(said, "stays valid after authentication is enabled"); refused != lasts {
			t.Errorf("%s %s while authentication is off: %s", method, path, said)
		}
	})

	client := testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{"unix://" + filepath.Join(m.dir, "s")}, Logger: zap.NewNop()}))(t)
	defer client.Close()
	testkit.Value(client.UserAddWithOptions(t.Context(), "root", "", &clientv3.UserAddOptions{NoPassword: true}))(t)
	testkit.Value(client.UserGrantRole(t.Context(), "root", "root"))(t)
	testkit.Value(client.AuthEnable(t.Context()))(t)
	walkLocalEndpoints(func(method, path string) {
		if status, said := m.administer(t, method, path, "{}"); status != http.StatusForbidden {
			t.Errorf("%s %s while authentication is on: %d %s", method, path, status, said)
		}
	})
}

func TestLocalEndpointWithoutAnAccessRuleIsDenied(t *testing.T) {
	if status, _ := (localEndpoint{}).access.deny(nil, true, "root"); status != http.StatusForbidden {
		t.Errorf("it is answered %d", status)
	}
}

func TestBeforeTheFirstJoinOnlyRootMayUseTheCAsAdminAPI(t *testing.T) {
	for name, want := range map[string]int{"root": http.StatusOK, "ann": http.StatusForbidden, "": http.StatusForbidden} {
		users := testkit.Value(auth.Load(testkit.Value(memstore.New().Read())(t)))(t).View()
		if status, why := readAccess.deny(users, false, name); status != want {
			t.Errorf("%q: %d %s", name, status, why)
		}
	}
}
