package docs

import (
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
	"time"

	"kvd/test/oracle"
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
		port := int(netip.MustParseAddrPort(oracle.FreeAddress(t)).Port())
		if port != next {
			first = port
		}
		next = port + 1
	}
	return first
}

func startTrialCluster(t *testing.T, first int) *trialCluster {
	t.Helper()
	dir := workshop(t)
	c := &trialCluster{t: t, log: filepath.Join(dir, "output"), ended: make(chan error, 1)}
	out, err := os.Create(c.log)
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	c.cmd = exec.CommandContext(t.Context(), "../../tools/cluster", "3")
	c.cmd.Env = append(environment(dir, ""), "BIN="+filepath.Join(dir, "bin"), "DIR="+dir, fmt.Sprint("FIRST=", first))
	c.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	c.cmd.Cancel = func() error { return syscall.Kill(-c.cmd.Process.Pid, syscall.SIGKILL) }
	c.cmd.Stdout, c.cmd.Stderr = out, out
	if err := c.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() { c.ended <- c.cmd.Wait() }()
	return c
}

// says waits until the output has a match of pattern, and returns its last group.
func (c *trialCluster) says(pattern string) string {
	c.t.Helper()
	for deadline := time.Now().Add(oracle.ReadyWithin); ; time.Sleep(20 * time.Millisecond) {
		text, err := os.ReadFile(c.log)
		if match := regexp.MustCompile(pattern).FindSubmatch(text); match != nil {
			return string(match[len(match)-1])
		}
		if time.Now().After(deadline) {
			c.t.Fatalf("nothing like %q (%v) in\n%s", pattern, err, text)
		}
	}
}

func (c *trialCluster) kill(member string) {
	c.t.Helper()
	pid, err := strconv.Atoi(c.says("member " + member + `: pid (\d+),`))
	if err == nil {
		err = syscall.Kill(pid, syscall.SIGKILL)
	}
	if err != nil {
		c.t.Fatal(err)
	}
	c.says("member " + member + " has ended by SIGKILL")
}

func (c *trialCluster) serves(ports ...int) {
	c.t.Helper()
	for _, port := range ports {
		if err := healthy(c.t, fmt.Sprint("127.0.0.1:", port), c.ended); err != nil {
			c.t.Fatal(err)
		}
	}
}

func TestMakeClusterServesAndOutlivesAMember(t *testing.T) {
	first := firstPort(t)
	c := startTrialCluster(t, first)
	c.serves(first, first+10, first+20)
	c.says("kvctl member list")
	c.kill("c")
	c.serves(first, first+10)
	if err := syscall.Kill(-c.cmd.Process.Pid, syscall.SIGINT); err != nil { // as a terminal does
		t.Fatal(err)
	}
	if err := <-c.ended; err != nil {
		t.Errorf("Ctrl-C: %v", err)
	}
}

func TestMakeClusterSaysWhichPortIsInUse(t *testing.T) {
	first := firstPort(t)
	taken, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", first))
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	c := startTrialCluster(t, first)
	c.says(fmt.Sprintf(`member a has ended with status \d+: .*:%d.* in use.*\nFor other ports: make cluster FIRST=`, first))
	c.says(fmt.Sprintf(`KVCTL_ENDPOINTS=127.0.0.1:%d,127.0.0.1:%d\n`, first+10, first+20)) // not the stranger's
	c.kill("b")
	c.kill("c")
	if err := <-c.ended; err == nil {
		t.Error("it ends with 0 though all members have failed")
	}
}
