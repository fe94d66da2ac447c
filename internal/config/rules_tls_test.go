package config

import (
	"os"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestPeerCertificateAuthIsDisabledOnlyIfUnverifiable(t *testing.T) {
	for _, c := range []struct {
		more    []string
		asked   bool
		warning string
	}{
		{nil, false, "peer-client-cert-auth has no effect with peer-auto-tls"},
		{[]string{"--peer-trusted-ca-file=/ca"}, true, "only if peer-trusted-ca-file contains it"},
		{[]string{"--peer-cert-file=/crt", "--peer-key-file=/key"}, true, ""},
	} {
		args := append([]string{"--peer-auto-tls", "--peer-client-cert-auth"}, c.more...)
		loaded := testkit.Value(Load(args, nil, func(string) ([]byte, error) { return nil, os.ErrNotExist }))(t)
		said := strings.Join(loaded.Warnings, "\n")
		if loaded.PeerTLS.ClientCertAuth != c.asked || !strings.Contains(said, c.warning) || c.warning == "" && strings.Contains(said, "peer-auto-tls") {
			t.Errorf("%q: ClientCertAuth is %v, with the warnings %q", c.more, loaded.PeerTLS.ClientCertAuth, said)
		}
	}
}
