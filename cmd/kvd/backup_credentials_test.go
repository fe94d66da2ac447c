package main

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestCredentialProcessFailureIsLoggedAndHangDoesNotDelayStop(t *testing.T) {
	t.Parallel()
	script, file := filepath.Join(t.TempDir(), "keys"), filepath.Join(t.TempDir(), "credentials")
	testkit.Must(t, os.WriteFile(script, []byte(`#!/bin/sh
[ -e "$0.hang" ] || exit 3
: >"$0.hanging"
exec sleep 600
`), 0o700))
	testkit.Must(t, os.WriteFile(file, []byte("[default]\ncredential_process = "+script+"\n"), 0o600))
	args := flags(t.TempDir(), "--backup=s3://bucket/prefix?region=test&endpoint=http://"+testkit.FreeAddress(t))
	p := launch(t, command(t, []string{"AWS_SHARED_CREDENTIALS_FILE=" + file}, args...))
	testkit.Contains(t, p.awaitLine(t, "credential_process"), file, "exit status 3")
	testkit.Must(t, os.WriteFile(script+".hang", nil, 0o600))
	testkit.Eventually(t, "the process hangs", func() bool {
		_, err := os.Stat(script + ".hanging")
		return err == nil
	})
	began := time.Now()
	p.stop(t)
	if took := time.Since(began); took > 45*time.Second {
		t.Errorf("the stop took %v, so it waited for the timeout of the process", took)
	}
}
