package compat

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestHugeWrongInputIsRejectedUnderAMemoryCap(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	ca := testkit.NewCA(t)
	cert := ca.Issue("member")
	for _, context := range []string{"huge-endpoints", "huge-certificate"} {
		testkit.Must(t, os.Mkdir(filepath.Join(dir, context), 0o700))
		files := map[string][]byte{"ca.crt": ca.CertPEM, "app.crt": cert.CertPEM, "app.key": cert.KeyPEM, "endpoints": []byte(testkit.FreeAddress(t))}
		for name, content := range files {
			testkit.Must(t, os.WriteFile(filepath.Join(dir, context, name), content, 0o600))
		}
	}
	testkit.Must(t, os.WriteFile(filepath.Join(dir, "huge"), nil, 0o600))
	for _, name := range []string{"huge", "huge-endpoints/endpoints", "huge-certificate/app.crt"} {
		testkit.Must(t, os.Truncate(filepath.Join(dir, name), 2<<30))
	}
	url := "https://" + testkit.FreeAddress(t)
	check := fmt.Sprintf(`"$KVD" config check --config-file=/dev/null --data-dir=data --listen-client-urls=%s --advertise-client-urls=%[1]s `+
		"--cert-file=%s --key-file=%s ", url, cert.CertFile, cert.KeyFile)
	kvctl := `"$KVCTL" --endpoints=` + url + " "
	for _, command := range []string{
		`"$KVD" config check --config-file=huge`, `"$KVD" import-config huge`, `"$KVD" import-config --environment-file huge`,
		check + "--cert-file=huge", check + "--key-file=huge", check + "--trusted-ca-file=huge", check + "--client-crl-file=huge",
		check + "--auth-token=jwt,priv-key=huge,sign-method=RS256", check + "--initial-root-password-file=huge",
		check + `--backup="file://$PWD" --backup-key-file=huge`,
		kvctl + "get a --cacert=huge", kvctl + "get a --cert=huge --key=" + cert.KeyFile,
		`"$KVCTL" --context=./huge-endpoints get a`, `"$KVCTL" --context=./huge-certificate get a`,
		kvctl + "put a <huge", kvctl + "watch -i <huge", kvctl + "txn <huge",
		kvctl + "get a --user=root <huge", kvctl + "user add ann --interactive=false <huge",
	} {
		cmd := exec.CommandContext(t.Context(), "sh", "-c", "ulimit -d 1048576 && exec "+command)
		cmd.Dir = dir
		cmd.Env = []string{"KVD=" + oracle.Kvd(t).Path, "KVCTL=" + oracle.Kvctl(t).Path}
		if out, err := cmd.CombinedOutput(); err == nil || !bytes.Contains(out, []byte("exceeds the limit of")) {
			t.Errorf("%s: %v\n%.300s", command, err, out)
		}
	}
}
