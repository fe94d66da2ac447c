package docs

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

// trialCluster is what make cluster runs, on other ports.
type trialCluster struct {
	t     *testing.T
	cmd   *exec.Cmd
	log   string // its output
	ended chan error
}

// firstPort returns the first of as many free ports in a row as three members spread over.
func firstPort(t *testing.T) (first int) {
	t.Helper()
	for next := 0; next <= first+21; {
		port := int(netip.MustParseAddrPort(testkit.FreeAddress(t)).Port())
		if port != next {
			first = port
		}
		next = port + 1
	}
	return first
}

func startTrialCluster(t *testing.T, first int) *trialCluster {
	t.Helper()
	dir := newClone(t)
	c := &trialCluster{t: t, log: filepath.Join(dir, "output"), ended: make(chan error, 1)}
	out := testkit.Value(os.Create(c.log))(t)
	defer out.Close()
	c.cmd = exec.CommandContext(t.Context(), "../../tools/cluster", "3")
	c.cmd.Env = append(environment(dir, ""), "BIN="+filepath.Join(dir, "bin"), "DIR="+dir, fmt.Sprint("FIRST=", first))
	c.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	c.cmd.Cancel = func() error { return syscall.Kill(-c.cmd.Process.Pid, syscall.SIGKILL) }
	c.cmd.Stdout, c.cmd.Stderr = out, out
	testkit.Must(t, c.cmd.Start())
	go func() { c.ended <- c.cmd.Wait() }()
	return c
}

// waitOutput waits until the output has a match of pattern, and returns its last group.
func (c *trialCluster) waitOutput(pattern string) string {
	c.t.Helper()
	var match [][]byte
	testkit.Retry(c.t, pattern, func(context.Context) error {
		text := testkit.Value(os.ReadFile(c.log))(c.t)
		if match = regexp.MustCompile(pattern).FindSubmatch(text); match == nil {
			return fmt.Errorf("the output is\n%s", text)
		}
		return nil
	})
	return string(match[len(match)-1])
}

func (c *trialCluster) kill(member string) {
	c.t.Helper()
	pid, err := strconv.Atoi(c.waitOutput("member " + member + `: pid (\d+),`))
	if err == nil {
		err = syscall.Kill(pid, syscall.SIGKILL)
	}
	testkit.Must(c.t, err)
	c.waitOutput("member " + member + " has ended by SIGKILL")
}

func (c *trialCluster) waitHealthy(ports ...int) {
	c.t.Helper()
	for _, port := range ports {
		testkit.Must(c.t, healthy(c.t, fmt.Sprint("127.0.0.1:", port), c.ended))
	}
}

func TestMakeClusterServesAndSurvivesAMemberFailure(t *testing.T) {
	first := firstPort(t)
	c := startTrialCluster(t, first)
	c.waitHealthy(first, first+10, first+20)
	c.waitOutput("kvctl member list")
	c.kill("c")
	c.waitHealthy(first, first+10)
	testkit.Must(t, syscall.Kill(-c.cmd.Process.Pid, syscall.SIGINT)) // as a terminal does
	if err := <-c.ended; err != nil {
		t.Errorf("Ctrl-C: %v", err)
	}
}

func TestMakeClusterReportsThePortInUse(t *testing.T) {
	first := firstPort(t)
	taken := testkit.Value(net.Listen("tcp", fmt.Sprint("127.0.0.1:", first)))(t)
	defer taken.Close()
	c := startTrialCluster(t, first)
	c.waitOutput(fmt.Sprintf(`member a has ended with status \d+: .*:%d.* in use.*\nFor other ports: make cluster FIRST=`, first))
	c.waitOutput(fmt.Sprintf(`KVCTL_ENDPOINTS=127.0.0.1:%d,127.0.0.1:%d\n`, first+10, first+20)) // not the unrelated process's
	c.kill("b")
	c.kill("c")
	if err := <-c.ended; err == nil {
		t.Error("it ends with 0 though all members have failed")
	}
}
