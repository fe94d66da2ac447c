package oracle

import (
	"os"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// startFrontProxy starts a proxy at the server's client URL if one is configured, and moves the server to another
// URL.
func startFrontProxy(t testing.TB, bin Binary, o *Options) (*Member, error) {
	t.Helper()
	if bin.ProxyPath == "" && os.Getenv("KVD_TEST_PROXY") != "" && bin.Name != "etcd" {
		bin.ProxyPath = Kvd(t).Path
	}
	if bin.ProxyPath == "" || o.Proxy != "" || !strings.HasPrefix(o.ClientURL, "http://") {
		return nil, nil
	}
	o.listen = "http://" + testkit.FreeAddress(t)
	return launch(t, Binary{Name: "kvd", Path: bin.ProxyPath}, Options{
		Name: o.Name + "-proxy", ClientURL: o.ClientURL, Proxy: "on", Wrapper: o.Wrapper, Connect: o.Connect, Env: o.Env,
		Args: slices.Concat(slices.DeleteFunc(slices.Clone(o.Args), isMemberOnlyFlag), []string{"--proxy-endpoints", o.listen},
			strings.Fields(os.Getenv("KVD_TEST_PROXY_ARGS"))),
	})
}

// isMemberOnlyFlag reports whether a flag of a server must not be passed to its proxy.
func isMemberOnlyFlag(flag string) bool {
	name, _, _ := strings.Cut(strings.TrimLeft(flag, "-"), "=")
	return slices.Contains([]string{"listen-metrics-urls", "listen-client-http-urls", "config-file"}, name)
}
