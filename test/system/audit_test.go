package system

import (
	"fmt"
	"strconv"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestTheAuditLogIsCompleteOrReportsItsLoss(t *testing.T) {
	t.Parallel()
	h := newHost(t, "audit")
	h.install()
	// A low rate limit, which a short flood exceeds.
	h.write("/etc/systemd/journald.conf.d/limit.conf", "[Journal]\nRateLimitBurst=500\n")
	h.run(`systemctl restart systemd-journald && echo 'audit-log = "writes"' >>/etc/kvd/kvd.toml && systemctl start kvd`)
	const (
		revision = `kvctl --command-timeout=1m get a -w fields | awk '/"Revision"/ { print $3 }'`
		dropped  = `curl -s http://127.0.0.1:2379/metrics | awk '$1 == "kvd_log_dropped_lines_total" { print $2 }'`
		records  = "journalctl --sync; journalctl -u kvd -o cat | grep -c '^audit method='"
	)
	number := func(script string) int { return testkit.Value(strconv.Atoi(h.run(script)))(h.t) }
	awaitAtLeast := func(n int, script string) {
		h.waitFor(fmt.Sprintf("n=$(%s); echo $n; [ $n -ge %d ] && echo reached", script, n), "reached")
	}
	first := number(revision)
	// flood writes until a number is reached, and returns the count of all writes so far. Long keys fill the queue sooner.
	flood := func(prefix string, n int, script string) (writes int) {
		h.run("systemd-run --unit=flood --collect -p KillSignal=SIGKILL -p Restart=always -p StandardOutput=null " +
			"kvctl check perf --endpoints=127.0.0.1:2379 --load=xl --prefix=" + strings.Repeat(prefix, 120))
		awaitAtLeast(n, script)
		h.run("systemctl stop flood")
		return number(revision) - first
	}
	h.step("a flood loses no record", func() {
		awaitAtLeast(flood("a", first+10000, revision), records)
		h.expect("echo [$("+dropped+")]", "[0]")
		h.expectNot("kvctl doctor", "audit log")
	})
	h.step("a stalled journal stops no writes, and the loss is counted and reported", func() {
		h.run("systemctl kill --signal=STOP systemd-journald")
		writes := flood("b", 1, dropped)
		h.run("systemctl kill --signal=CONT systemd-journald")
		awaitAtLeast(writes-number(dropped), records)
		h.waitFor("journalctl -u kvd -p warning", "log lines were dropped")
		h.waitFor("kvctl doctor", "the audit log is incomplete")
	})
}
