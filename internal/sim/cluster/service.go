package cluster

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"kvd/internal/sim/kernel"
	"kvd/internal/sim/plan"
)

// The settings of systemd/kvd.service.
const (
	restartDelay = 5 * time.Second
	stopTimeout  = 90 * time.Second

	notifySocket  = "/run/systemd/notify"
	restartSocket = "/run/kvd-restart.sock"
	enabledLink   = "/etc/systemd/system/multi-user.target.wants/kvd.service"
)

func preventsRestart(exitStatus int) bool { return slices.Contains([]int{0, 65, 78}, exitStatus) }

// A service does for kvd.service what systemd does.
type service struct {
	host       *host
	process    *kernel.Process // the latest one; nil if there has been none
	wanted     bool            // the service was started, and not stopped since
	ready      bool
	restarting bool // the process has failed, and will be started again
	startedAt  time.Duration
	readyAt    time.Duration
	// ledSince and ledAt are the latest period in which one process has had a leader at every inspection.
	ledSince, ledAt time.Duration
	// commandStoppedAt is when a command of kvd last ran "systemctl stop".
	commandStoppedAt time.Duration
}

func (s *service) isRunning() bool { return s.process != nil && !s.process.HasExited() }

func (s *service) boot() {
	s.host.ReceiveDatagrams(notifySocket, s.notified)
	s.host.Start(kernel.Command{Args: []string{"kvd-restart.socket"}, Main: s.serveRestarts})
	if s.host.hasFile(enabledLink) {
		s.start()
	}
}

// start starts the process, unless it is running.
func (s *service) start() {
	h, w := s.host, s.host.world
	if !h.IsOn() {
		return
	}
	if !s.wanted { // The cluster may have had no quorum without this member.
		w.changed()
	}
	s.wanted = true
	if s.isRunning() {
		return
	}
	for _, dir := range []string{dataDir, rejoinDir} {
		h.MkdirAll(dir, 0o700)
	}
	h.Remove("/run/kvd")
	h.MkdirAll("/run/kvd", 0o755)
	h.wal.reset()
	s.ready = false
	s.restarting = false
	s.startedAt = w.now()
	args := []string{"/usr/bin/kvd"}
	if h.runsEtcd() {
		args = []string{etcdProgram, configFile, dataDir, localSocket}
	}
	s.process = h.Start(kernel.Command{
		Args: args,
		Env: []string{
			"PATH=/usr/bin",
			"STATE_DIRECTORY=" + dataDir + ":" + rejoinDir,
			"RUNTIME_DIRECTORY=/run/kvd",
			"NOTIFY_SOCKET=" + notifySocket,
		},
		Output: journal{h},
	})
	p := s.process
	w.kernel.Outside(func() { go s.supervise(p) }) // The caller may be a process that exits sooner.
	w.emit(plan.Started, h)
}

// supervise restarts the process if it fails.
func (s *service) supervise(p *kernel.Process) {
	h, w := s.host, s.host.world
	<-p.Done()
	if s.process != p || !h.IsOn() {
		return
	}
	w.logf(h, "the member has exited with status %d", p.ExitStatus())
	h.status = memberStatus{}
	s.restarting = s.wanted && !preventsRestart(p.ExitStatus())
	if s.wanted && !s.restarting {
		w.checkFinalExit(h)
	}
	time.Sleep(restartDelay)
	if s.process == p && s.restarting && s.wanted {
		s.start()
	}
}

func (s *service) notified(from *kernel.Process, message string) {
	h, w := s.host, s.host.world
	if from != s.process {
		return
	}
	lines := strings.Split(message, "\n")
	if slices.Contains(lines, "READY=1") && !s.ready {
		s.ready = true
		s.readyAt = w.now()
		h.damaged = false
		h.moved = false
		h.servedAs = h.id()
		w.logf(h, "serves as member %v", h.id())
		h.history().recordEarlierMembers()
		if h.knownClone {
			w.failf(plan.CloneJoined, "%v has joined the cluster, although it had found that it is a clone", h)
		}
	}
}

// stop returns when the process has exited.
func (s *service) stop() {
	s.wanted = false
	s.restarting = false
	s.host.world.changed()
	if s.isRunning() {
		s.process.Signal(syscall.SIGCONT)
		terminate(s.process, syscall.SIGTERM, stopTimeout)
	}
	s.host.world.changed()
}

// terminate sends a signal, and kills the process if it has not exited after the timeout.
func terminate(p *kernel.Process, signal syscall.Signal, timeout time.Duration) {
	p.Signal(signal)
	select {
	case <-p.Done():
	case <-time.After(timeout):
		p.Signal(syscall.SIGKILL)
	}
}

// awaitStart reports whether the running process becomes ready.
func (s *service) awaitStart() bool {
	p := s.process
	for !s.ready && !p.HasExited() {
		time.Sleep(10 * time.Millisecond)
	}
	return !p.HasExited()
}

func (s *service) activeState() string {
	switch {
	case s.isRunning() && !s.wanted:
		return "deactivating"
	case s.host.isServing():
		return "active"
	case s.isRunning() || s.restarting:
		return "activating"
	case s.wanted && s.process.ExitStatus() != 0:
		return "failed"
	}
	return "inactive"
}

// serveRestarts answers the member's requests to check and to restart its unit.
func (s *service) serveRestarts() {
	listener, err := net.Listen("unix", restartSocket)
	for err == nil {
		var conn net.Conn
		if conn, err = listener.Accept(); err == nil {
			request, _ := bufio.NewReader(conn).ReadString('\n')
			_, _ = io.WriteString(conn, "ok\n")
			conn.Close()
			if request == "restart\n" && s.wanted {
				s.host.world.checkPermittedStop(s.host)
				s.stop()
				s.start()
			}
		}
	}
}

// systemctl is the main function of /usr/bin/systemctl.
func (w *world) systemctl() {
	args := os.Args[1:]
	name, _ := os.Hostname()
	s := w.hosts[slices.IndexFunc(w.hosts, func(h *host) bool { return h.Name == name })].service
	if !slices.Contains(args, "kvd") && !slices.Contains(args, "kvd.service") {
		return // The socket units are not in use.
	}
	switch args[0] {
	case "enable":
		s.host.WriteFile(enabledLink, "")
	case "disable":
		s.host.Remove(enabledLink)
		s.stop()
	case "stop":
		s.commandStoppedAt = w.now()
		s.stop()
	case "restart":
		s.stop()
		fallthrough
	case "start":
		s.start()
		if !s.awaitStart() {
			fmt.Fprintln(os.Stderr, "Job for kvd.service failed because the control process exited with error code.")
			os.Exit(1)
		}
	case "reset-failed":
	case "show":
		s.show(args)
	default:
		panic(fmt.Sprintf("systemctl %s is not simulated", args[0]))
	}
}

func (s *service) show(args []string) {
	properties := map[string]any{"LoadState": "loaded", "ActiveState": s.activeState(), "User": "root", "ExecMainStatus": 0}
	if s.process != nil && !s.isRunning() {
		properties["ExecMainStatus"] = s.process.ExitStatus()
	}
	for name := range strings.SplitSeq(strings.TrimPrefix(args[1], "--property="), ",") {
		value, known := properties[name]
		if known && slices.Contains(args, "--value") {
			fmt.Println(value)
		} else if known {
			fmt.Printf("%s=%v\n", name, value)
		}
	}
}
