package compat

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	rulesFile     = "../../packaging/prometheus/kvd.rules.yml"
	dashboardFile = "../../packaging/grafana/kvd.json"
)

// promtool finds the checker of Prometheus.
func promtool(t *testing.T) string {
	t.Helper()
	if os.Getenv("KVD_TEST_SKIP_DEBIAN") == "1" {
		t.Skip("KVD_TEST_SKIP_DEBIAN is set")
	}
	places := []string{os.Getenv("KVD_TEST_PROMTOOL"), "../.cache/bin/promtool", "/usr/bin/promtool"}
	for _, place := range places {
		if _, err := os.Stat(place); err == nil {
			path := testkit.Value(filepath.Abs(place))(t)
			return path
		}
	}
	t.Fatalf("no promtool in %q: on Debian, \"test/promtool test/.cache/bin/promtool\" takes it out of the package prometheus; "+
		"or name another with KVD_TEST_PROMTOOL; KVD_TEST_SKIP_DEBIAN=1 skips this test", places)
	return ""
}

// runPromtool runs promtool and returns what it says.
func runPromtool(t *testing.T, tool, in string, args ...string) (said string, err error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, tool, append([]string{"check"}, args...)...)
	cmd.Stdin = strings.NewReader(in)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// ruleExpressions are the expressions of the alerts, which stand on a line of
// their own.
func ruleExpressions(t *testing.T) (all []string) {
	t.Helper()
	text := testkit.Value(os.ReadFile(rulesFile))(t)
	lines := strings.Split(string(text), "\n")
	for i, line := range lines {
		if strings.TrimSpace(line) == "expr: |-" {
			all = append(all, strings.TrimSpace(lines[i+1]))
		}
	}
	return all
}

// panelExpressions are those of the dashboard, as Grafana would send them.
func panelExpressions(t *testing.T) (all []string) {
	t.Helper()
	text := testkit.Value(os.ReadFile(dashboardFile))(t)
	var board struct {
		Panels []struct {
			Type, Title string
			Targets     []struct{ Expr string }
		}
	}
	testkit.Must(t, json.Unmarshal(text, &board))
	filled := strings.NewReplacer("$job", "kvd", "$instance", "all", "$__rate_interval", "5m")
	for _, p := range board.Panels {
		if p.Type != "row" && len(p.Targets) == 0 {
			t.Errorf("panel %q shows nothing", p.Title)
		}
		for _, target := range p.Targets {
			all = append(all, filled.Replace(target.Expr))
		}
	}
	return all
}

// selector is a metric with its labels: nothing is asked for without some.
var selector = regexp.MustCompile(`([a-zA-Z_:][a-zA-Z0-9_:]*)\{`)

// A cluster is at risk when one more failure would lose quorum. A single-member cluster is at risk only when
// its member is down. Other clusters have no effect.
func TestQuorumAlertAccountsForFaultTolerance(t *testing.T) {
	t.Parallel()
	var cases strings.Builder
	tolerated := map[int]int{3: 0, 5: 1} // by cluster size, how many members may be down without an alert
	if testkit.IsLong() {
		maps.Copy(tolerated, map[int]int{1: 0, 2: 0, 4: 0, 7: 2})
	}
	for members, most := range tolerated {
		for down := range members + 1 {
			fmt.Fprintf(&cases, "  - name: %d of %d are down\n    interval: 1m\n    input_series:\n", down, members)
			for i := range members {
				fmt.Fprintf(&cases, "      - {series: 'up{job=\"kvd-one\",instance=\"%d\"}', values: '%d+0x9'}\n", i, min(1, max(0, i-down+1)))
				fmt.Fprintf(&cases, "      - {series: 'up{job=\"kvd\",instance=\"other%d\"}', values: '1+0x9'}\n", i)
			}
			expected := "[]"
			if down > most {
				expected = "[{labels: '{}', value: 1}]"
			}
			fmt.Fprintf(&cases, "    promql_expr_test: [{expr: 'count(ALERTS{alertname=\"KvdQuorumAtRisk\",alertstate=\"firing\"})', eval_time: 9m, exp_samples: %s}]\n", expected)
		}
	}
	testRules(t, cases.String())
}

func TestQuorumAlertDoesNotCountSpares(t *testing.T) {
	t.Parallel()
	var cases strings.Builder
	for _, c := range []struct {
		spares, down int
		expected     string
	}{{2, 0, "[{labels: '{}', value: 1}]"}, {1, 3, "[]"}} {
		fmt.Fprintf(&cases, "  - name: member %d is down\n    interval: 1m\n    input_series:\n", c.down)
		for i := range 3 + c.spares {
			up, learner := "1+0x9", fmt.Sprintf("%d+0x9", i/3)
			if i == c.down {
				up, learner = "1 0+0x8", fmt.Sprintf("%d stale", i/3)
			}
			fmt.Fprintf(&cases, "      - {series: 'up{job=\"kvd\",instance=\"%d\"}', values: '%s'}\n", i, up)
			fmt.Fprintf(&cases, "      - {series: 'etcd_server_is_learner{job=\"kvd\",instance=\"%d\"}', values: '%s'}\n", i, learner)
		}
		fmt.Fprintf(&cases, "    promql_expr_test: [{expr: 'count(ALERTS{alertname=\"KvdQuorumAtRisk\",alertstate=\"firing\"})', eval_time: 9m, exp_samples: %s}]\n", c.expected)
	}
	testRules(t, cases.String())
}

// A process that does not use the built-in CA, such as etcd or a proxy, is never a signer.
func TestCAAlertsFollowSignersAndExpiries(t *testing.T) {
	t.Parallel()
	const (
		signer  = "kvd_authority_signer"
		tls     = "kvd_tls_expiry_timestamp_seconds"
		program = "kvd_authority_client_certificate_expiry_timestamp_seconds"
		inUse   = "kvd_authority_client_certificate_in_use_expiry_timestamp_seconds"
		issued  = "kvd_authority_client_certificate_attention_expiry_timestamp_seconds"
		day     = 86400
	)
	type shown map[string]int
	signs, cannot, ownCA, etcd := shown{signer: 1, tls: 90 * day}, shown{signer: 0, tls: 90 * day}, shown{tls: 90 * day}, shown{"etcd_server_has_leader": 1}
	var cases strings.Builder
	for name, c := range map[string]struct {
		members []shown
		alert   string
	}{
		"one signs":              {[]shown{signs, cannot}, ""},
		"none signs":             {[]shown{cannot, cannot}, "KvdNoSigner"},
		"none signs beside etcd": {[]shown{cannot, etcd}, "KvdNoSigner"},
		"one has its own CA":     {[]shown{cannot, ownCA}, "KvdNoSigner"},
		"no authority":           {[]shown{ownCA, ownCA}, ""},
		"a program has time":     {[]shown{{signer: 1, program: 15 * day}}, ""},
		"an old one is in use":   {[]shown{{signer: 1, program: 300 * day}, {signer: 0, inUse: 13 * day}}, "KvdClientCertificateInUseExpires"},
		"a second key expires":   {[]shown{{signer: 1, program: 300 * day, issued + ` condition="other-key"`: 13 * day}}, "KvdClientCertificateExpires"},
		"a renewal is overdue":   {[]shown{{signer: 1, issued + ` condition="overdue"`: 120 * day}}, "KvdClientRenewalOverdue"},
		"the CA expires":         {[]shown{{signer: 1, tls + ` side="peer",what="trusted CA"`: 89 * day}}, "KvdCAExpires"},
		"a program has not":      {[]shown{{signer: 1, program: 13 * day}, {signer: 1, program: 13 * day}}, "KvdClientCertificateExpires"},
	} {
		fmt.Fprintf(&cases, "  - name: %s\n    interval: 1m\n    input_series:\n", name)
		for i, metrics := range c.members {
			for metric, value := range metrics {
				metric, labels, _ := strings.Cut(metric, " ")
				fmt.Fprintf(&cases, "      - {series: '%s{job=\"kvd\",instance=\"%d\",%s}', values: '%d+0x70'}\n", metric, i, labels, value)
			}
		}
		expected := "[]"
		if c.alert != "" {
			expected = fmt.Sprintf("[{labels: '{alertname=%q}', value: 1}]", c.alert)
		}
		fmt.Fprintf(&cases, "    promql_expr_test: [{expr: 'count by (alertname) (ALERTS{alertstate=\"firing\"})', eval_time: 65m, exp_samples: %s}]\n", expected)
	}
	testRules(t, cases.String())
}

// testRules has promtool try cases on the shipped alerts.
func testRules(t *testing.T, cases string) {
	t.Helper()
	tool := promtool(t)
	rules := testkit.Value(filepath.Abs(rulesFile))(t)
	file := filepath.Join(t.TempDir(), "cases.yml")
	text := fmt.Sprintf("rule_files: [%q]\nevaluation_interval: 1m\ntests:\n%s", rules, cases)
	testkit.Must(t, os.WriteFile(file, []byte(text), 0o644))
	if out, err := exec.CommandContext(t.Context(), tool, "test", "rules", file).CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// Whatever the shipped alerts and the dashboard ask for is shown by members that
// have done something, and Prometheus understands the question.
func TestAlertsAndDashboardQueryMetricsThatExist(t *testing.T) {
	t.Parallel()
	tool := promtool(t)
	rules, panels := ruleExpressions(t), panelExpressions(t)
	if len(rules) < 20 || len(panels) < 30 {
		t.Fatalf("%d alerts and %d questions of the dashboard were found", len(rules), len(panels))
	}
	if said, err := runPromtool(t, tool, "", "rules", rulesFile); err != nil {
		t.Errorf("promtool check rules: %v\n%s", err, said)
	}
	var asked strings.Builder
	asked.WriteString("groups:\n- name: dashboard\n  rules:\n")
	for i, expr := range panels {
		fmt.Fprintf(&asked, "  - record: panel:%d\n    expr: %q\n", i, expr)
	}
	file := filepath.Join(t.TempDir(), "dashboard.yml")
	testkit.Must(t, os.WriteFile(file, []byte(asked.String()), 0o600))
	if said, err := runPromtool(t, tool, "", "rules", file); err != nil {
		t.Errorf("promtool check rules, of the dashboard: %v\n%s", err, said)
	}
	shown := exportedMetrics(t, tool)
	// These have no series while all is well. The reference is generated from the declarations.
	for _, name := range []string{
		"kvd_authority_rotation_start_timestamp_seconds", "kvd_tls_client_failing_seconds",
		"kvd_authority_client_certificate_attention_expiry_timestamp_seconds",
	} {
		shown[name] = strings.Contains(testkit.Read(t, "../../docs/reference/metrics.md"), "| `"+name+"` |")
	}
	for _, expr := range slices.Concat(rules, panels) {
		found := selector.FindAllStringSubmatch(expr, -1)
		if len(found) == 0 {
			t.Errorf("%s asks for nothing", expr)
		}
		for _, name := range found {
			if name[1] != "up" && !shown[name[1]] { // that one is Prometheus's own
				t.Errorf("%s: no member shows %s", expr, name[1])
			}
		}
	}
}

// exportedMetrics is every name in the metrics of a cluster that has been used,
// of a member with TLS, and of one that signs. What is kvd's own must please promtool;
// etcd's names are as they are.
func exportedMetrics(t *testing.T, tool string) map[string]bool {
	t.Helper()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.UnderTest(t)}, oracle.ClusterOptions{Args: []string{"--metrics=extensive"}})
	client := c.Client(t, 0)
	exerciseMetrics(t, client)
	secure := "http://" + testkit.FreeAddress(t)
	oracle.Launch(t, oracle.UnderTest(t), oracle.Options{
		ClientURL: "https://" + testkit.FreeAddress(t), Args: []string{"--auto-tls", "--listen-metrics-urls=" + secure, "--backup=file://" + t.TempDir()},
	})
	texts := []string{"", metricsOfASigner(t)}
	testkit.Eventually(t, "a member shows when its certificate ends, and its backup", func() bool {
		response, err := http.Get(secure + "/metrics")
		if err != nil {
			return false
		}
		defer response.Body.Close()
		text, err := io.ReadAll(response.Body)
		texts[0] = string(text)
		return err == nil && strings.Contains(texts[0], "kvd_tls_expiry") && strings.Contains(texts[0], "kvd_backup_")
	})
	for _, m := range c.Members {
		_, text, err := m.Get(t.Context(), "/metrics")
		testkit.Must(t, err)
		texts = append(texts, text)
	}
	shown := map[string]bool{}
	for _, text := range texts {
		said, _ := runPromtool(t, tool, text, "metrics") // an error for etcd's names, too
		for line := range strings.Lines(said) {
			if !strings.HasPrefix(line, "etcd_") {
				t.Errorf("promtool check metrics: %s", line)
			}
		}
		var own strings.Builder
		for line := range strings.Lines(text) {
			if name := strings.TrimPrefix(strings.TrimPrefix(line, "# HELP "), "# TYPE "); strings.HasPrefix(name, "kvd_") {
				own.WriteString(line)
			}
			if !strings.HasPrefix(line, "#") {
				shown[line[:strings.IndexAny(line, "{ ")]] = true
			}
		}
		if said, err := runPromtool(t, tool, own.String(), "metrics"); err != nil {
			t.Errorf("promtool check metrics, of kvd's own: %v\n%s", err, said)
		}
	}
	return shown
}

// metricsOfASigner returns the metrics of a member that holds the CA keys and has issued a client
// certificate.
func metricsOfASigner(t *testing.T) string {
	t.Helper()
	h := oracle.NewHost(t, "signer")
	h.KvdCluster("create")
	h.Launch()
	h.WaitReady()
	dir := filepath.Join(t.TempDir(), "app")
	h.MustKvctl("client-certificate", "app", "--role=root", "--dir="+dir)
	// Only a certificate that a client presents counts as in use.
	files := transport.TLSInfo{
		CertFile: filepath.Join(dir, "app.crt"), KeyFile: filepath.Join(dir, "app.key"), TrustedCAFile: filepath.Join(dir, "ca.crt"),
	}
	client := testkit.Value(clientv3.New(clientv3.Config{
		Endpoints: []string{"https://" + net.JoinHostPort(h.IP, h.ClientPort)}, TLS: testkit.Value(files.ClientConfig())(t),
	}))(t)
	defer client.Close()
	testkit.Value(client.Get(t.Context(), "a"))(t)
	_, text, err := h.Get(t.Context(), "/metrics")
	testkit.Must(t, err)
	return text
}

// exerciseMetrics makes a cluster count what it only counts when it happens.
func exerciseMetrics(t *testing.T, c *clientv3.Client) {
	t.Helper()
	var err error
	did := func(_ any, e error) {
		if err == nil {
			err = e
		}
	}
	did(c.Put(t.Context(), "a", "b"))
	did(c.Get(t.Context(), "a"))
	granted, e := c.Grant(t.Context(), 100)
	did(granted, e)
	did(c.Compact(t.Context(), 2))
	did(c.AlarmList(t.Context()))
	// Only raised alarms are shown, so raise one that belongs to no member.
	did(raiseAlarm(t, c))
	testkit.Must(t, err)
}

func raiseAlarm(t *testing.T, c *clientv3.Client) (any, error) {
	t.Helper()
	return pb.NewMaintenanceClient(c.ActiveConnection()).Alarm(t.Context(), &pb.AlarmRequest{
		Action: pb.AlarmRequest_ACTIVATE, MemberID: 77, Alarm: pb.AlarmType_NOSPACE,
	})
}

func TestQuorumAlertCountsOnlyCurrentVoters(t *testing.T) {
	t.Parallel()
	var cases strings.Builder
	for _, c := range []struct {
		voters, up int
		fires      bool
	}{{1, 1, false}, {3, 3, false}, {3, 2, true}, {3, 0, true}, {5, 4, false}, {5, 3, true}} {
		fmt.Fprintf(&cases, "  - name: %d of %d are up\n    interval: 1m\n    input_series:\n", c.up, c.voters)
		for i := range c.voters + 1 { // The last target is a voter that has been replaced.
			for name, value := range map[string]int{"up": 1, "etcd_server_is_learner": 0, "kvd_voters": c.voters} {
				values := fmt.Sprintf("%d+0x9", value)
				if i >= c.up && name == "up" {
					values = "1 0+0x8"
				} else if i >= c.up {
					values = fmt.Sprintf("%d stale", value)
				}
				fmt.Fprintf(&cases, "      - {series: '%s{job=\"kvd\",instance=\"%d\"}', values: '%s'}\n", name, i, values)
			}
		}
		expected := map[bool]string{false: "[]", true: "[{labels: '{}', value: 1}]"}[c.fires]
		fmt.Fprintf(&cases, "    promql_expr_test: [{expr: 'count(ALERTS{alertname=\"KvdQuorumAtRisk\",alertstate=\"firing\"})', eval_time: 9m, exp_samples: %s}]\n", expected)
	}
	testRules(t, cases.String())
}
