package http2

import (
	"bufio"
	"fmt"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// victimEnv makes the test binary serve echoExchanges until its standard input is closed.
const victimEnv = "KVD_HTTP2_VICTIM"

func TestMain(m *testing.M) {
	if os.Getenv(victimEnv) == "" {
		os.Exit(m.Run())
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		panic(err)
	}
	fmt.Println(l.Addr())
	o := echoOptions()
	o.MaxStreams, o.MaxHeaderBytes = 0, 1<<20 // the values that kvd uses
	go New(o).Serve(l)
	bufio.NewReader(os.Stdin).ReadByte()
}

// victim is a server in a separate process, so that its CPU time and memory can be measured.
type victim struct {
	address string
	pid     int
}

func newVictim(t *testing.T) victim {
	t.Helper()
	server := exec.CommandContext(t.Context(), os.Args[0])
	server.Env = append(os.Environ(), victimEnv+"=1")
	in := testkit.Value(server.StdinPipe())(t)
	out := testkit.Value(server.StdoutPipe())(t)
	testkit.Must(t, server.Start())
	t.Cleanup(func() { in.Close(); server.Wait() })
	address := testkit.Value(bufio.NewReader(out).ReadString('\n'))(t)
	return victim{address: strings.TrimSpace(address), pid: server.Process.Pid}
}

// cpu returns the CPU time that the server has used, with a resolution of 10 ms.
func (v victim) cpu(t *testing.T) time.Duration {
	t.Helper()
	stat := testkit.Value(os.ReadFile(fmt.Sprintf("/proc/%d/stat", v.pid)))(t)
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	var ticks time.Duration
	for _, f := range fields[11:13] {
		n := testkit.Value(strconv.Atoi(f))(t)
		ticks += time.Duration(n)
	}
	return ticks * 10 * time.Millisecond
}

// memory returns a field of /proc/PID/status in bytes. VmRSS is the current resident size, and
// VmHWM its peak.
func (v victim) memory(t *testing.T, line string) int {
	t.Helper()
	text := testkit.Value(os.ReadFile(fmt.Sprintf("/proc/%d/status", v.pid)))(t)
	_, rest, _ := strings.Cut(string(text), "\n"+line+":")
	n := testkit.Value(strconv.Atoi(strings.Fields(rest)[0]))(t)
	return n << 10
}
