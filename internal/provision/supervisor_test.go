package provision

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestOnlySystemdSupervisorRunsSystemctl(t *testing.T) {
	for name, c := range map[string]struct {
		file           string
		noStart        bool
		calls, printed string
	}{
		"host": {
			file: "kvd.toml", printed: "Starting the service.",
			calls: "enable kvd; start kvd; stop kvd; reset-failed kvd; disable --now kvd.socket kvd-peer.socket; disable --now kvd; ",
		},
		"instance": {
			file: "b.toml", printed: "Starting the service.",
			calls: "enable kvd@b; start kvd@b; stop kvd@b; reset-failed kvd@b; disable --now kvd@b.socket kvd-peer@b.socket; disable --now kvd@b; ",
		},
		"no-start":  {file: "kvd.toml", noStart: true},
		"container": {},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			log := filepath.Join(dir, "calls")
			script := fmt.Sprintf("#!/bin/sh\n[ $1 = show ] || printf '%%s; ' \"$*\" >>'%s'\n", log)
			testkit.WriteProgram(t, filepath.Join(dir, "systemctl"), script)
			testkit.Must(t, os.WriteFile(log, nil, 0o600))
			t.Setenv("PATH", dir)
			o := &Options{NoStart: c.noStart, Environ: []string{"KVD_DATA_DIR=" + dir, "KVD_LOCAL_SOCKET=" + dir + "/s"}}
			if c.file != "" {
				o.ConfigFile = filepath.Join(dir, c.file)
				testkit.Must(t, os.WriteFile(o.ConfigFile, nil, 0o600))
			}
			testkit.Must(t, o.adaptToHost())
			var out fakeConsole
			s := testkit.Value(inspect(o, &out))(t)
			defer s.data.close()
			testkit.Must(t, s.start(t.Context(), time.Minute))
			testkit.Must(t, s.supervisor.stop(t.Context()))
			testkit.Must(t, s.supervisor.disable(t.Context()))
			if calls, printed := testkit.Read(t, log), strings.TrimSpace(out.String()); calls != c.calls || printed != c.printed {
				t.Errorf("systemctl ran with %q, and the output is %q", calls, printed)
			}
		})
	}
}
