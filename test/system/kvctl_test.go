package system

import "testing"

func TestAnEmptyPrefixCanBeCopiedAndCompared(t *testing.T) {
	t.Parallel()
	h := newHost(t, "empty")
	h.installAndRun("kvd cluster create --address=127.0.0.1")
	h.expect("kvctl export app/ | tee app.jsonl | kvctl import - --prefix app/ --dest-prefix copy/", "0 created")
	h.run("kvctl diff file:app.jsonl copy/ && kvctl diff app/ copy/")
	h.expectFailure(3, "head -1 app.jsonl | kvctl import -", "no trailer")
}

func TestAPasswordMayPrecedeTheDataAtATerminal(t *testing.T) {
	t.Parallel()
	h := newHost(t, "password")
	h.install()
	h.run("systemctl start kvd && kvctl user add root:secret && kvctl auth enable")
	h.write("/root/piped", `set -e
export KVCTL_USER=root KVCTL_ENDPOINTS=127.0.0.1:2379 KVCTL_DIAL_TIMEOUT=30s KVCTL_COMMAND_TIMEOUT=30s
printf 'secret\n\nput a 1\n\n\n' | kvctl txn
printf 'secret\n{"key":"b","value":"2"}\n' | kvctl import -
`)
	// script(1) provides the terminal. The named pipe keeps its input open, and types nothing.
	h.expect("mkfifo keyboard && script -qec 'timeout --foreground 60 sh /root/piped' /dev/null <>keyboard", "SUCCESS", "1 created")
}
