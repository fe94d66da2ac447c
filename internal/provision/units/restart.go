package units

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// A running member lacks the privileges to start or restart a unit, so it sends a request to
// kvd-restart.socket. Only the services can connect. The server identifies the unit by the caller's
// process ID and user ID, so a member can act only on its own unit.
//
// The request is one line. The response is text for the operator, followed by the line responseOK
// if the request succeeded. During an upgrade, members of the previous release rely on this protocol.
const (
	restartSocket      = "/run/kvd-restart.sock"
	restartSocketOwner = "kvd"
	restartGroup       = "kvd-restart"

	requestCheck        = "check\n"
	requestVerdict      = "verdict\n"
	requestRestart      = "restart\n"
	requestRestrictions = "restrictions\n"
	requestAfterStop    = "after-stop\n"
	responseOK          = "ok\n"
	responseRejected    = "rejected:\n" // begins the response to requestVerdict if the check has failed

	maxRequestBytes  = 16
	requestTimeout   = 150 * time.Second // longer than the check's own timeout
	maxResponseBytes = 1 << 20
)

// ErrNoResponse means that a request did not reach the server, or that the server did not respond.
var ErrNoResponse = errors.New("no response from kvd-restart.socket")

// RequestCheck returns an error if this process's service would not start again, or if the check
// could not be run.
func RequestCheck(ctx context.Context) error { return request(ctx, requestCheck) }

// RequestVerdict is like RequestCheck, but does not make systemd reload changed unit files. It returns
// the output of a failed check, "" if the check has passed, and an error if the service cannot be checked.
func RequestVerdict(ctx context.Context) (faults string, err error) {
	err = request(ctx, requestVerdict)
	if rejected, ok := errors.AsType[rejectedError](err); ok {
		return rejected.faults, nil
	}
	return "", err
}

// rejectedError is a response that begins with responseRejected.
type rejectedError struct{ faults string }

func (e rejectedError) Error() string { return e.faults }

// RequestRestart asks systemd to queue a restart of this process's service.
func RequestRestart(ctx context.Context) error { return request(ctx, requestRestart) }

// RequestAfterStop asks for the sockets of this process's service to be closed, unless the service
// is going to start again. The caller is the service's ExecStopPost= command.
func RequestAfterStop(ctx context.Context) error { return request(ctx, requestAfterStop) }

func request(ctx context.Context, line string) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "unix", restartSocket)
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("%w: %w; the service lacks the socket's group; run: groupadd -rf %s && systemctl daemon-reload && "+
			"systemctl restart kvd-restart.socket; then restart the service with systemctl",
			ErrNoResponse, err, restartGroup)
	}
	if err != nil {
		// The unit may be active without listening, in which case "systemctl start" does nothing.
		return fmt.Errorf("%w: %w; to open the socket, run: systemctl unmask kvd-restart.socket && systemctl restart "+
			"kvd-restart.socket", ErrNoResponse, err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	_, sendErr := io.WriteString(conn, line)
	// A server that rejects this process does not read the request, so a connection error may
	// follow its response.
	response, err := io.ReadAll(io.LimitReader(conn, maxResponseBytes))
	switch {
	case len(response) == 0:
		return fmt.Errorf("%w (see \"journalctl -u 'kvd-restart@*'\"): %w",
			ErrNoResponse, errors.Join(sendErr, err, io.ErrUnexpectedEOF))
	case strings.HasSuffix("\n"+string(response), "\n"+responseOK):
		return nil
	}
	text := strings.TrimSpace(string(response))
	if faults, isRejected := strings.CutPrefix(text, responseRejected); isRejected {
		return rejectedError{faults}
	}
	return errors.New(text)
}

// Serve responds to one request on a connection that systemd has accepted.
func Serve(ctx context.Context, conn *os.File) error {
	output, err := handle(ctx, conn)
	switch {
	case err == nil:
		output += responseOK
	case !errors.Is(err, ErrRejected):
		output += err.Error()
	}
	_, err = io.WriteString(conn, output)
	return err
}

func handle(ctx context.Context, conn *os.File) (string, error) {
	s, err := serviceOfPeer(ctx, conn)
	if err != nil {
		return "", err
	}
	line, err := bufio.NewReader(io.LimitReader(conn, maxRequestBytes)).ReadString('\n')
	switch {
	case err != nil:
		return "", fmt.Errorf("read the request: %w", err)
	case line == requestRestart:
		// This job mode keeps the restart from replacing a stop that an operator has queued.
		return Systemctl(ctx, "try-restart", "--no-block", "--job-mode=fail", s.unit())
	case line == requestRestrictions:
		return "", s.checkRestrictions(ctx)
	case line == requestAfterStop:
		return "", s.afterStop(ctx)
	case line == requestVerdict:
		output, err := s.Check(ctx)
		if err != nil && !errors.Is(err, errWrapped) {
			output = responseRejected + output
		}
		return output, err
	case line != requestCheck:
		return "", fmt.Errorf("unknown request %q", line)
	}
	p, err := Show(ctx, s.unit(), "NeedDaemonReload")
	if p.Get("NeedDaemonReload") == "yes" { // Without a reload, the restart would not use the files that are checked.
		_, err = Systemctl(ctx, "daemon-reload")
	}
	if err != nil {
		return "", err
	}
	return s.Check(ctx)
}

// serviceOfPeer returns the service whose main process or hook is at the other end of a connection.
func serviceOfPeer(ctx context.Context, conn *os.File) (Service, error) {
	peer, err := unix.GetsockoptUcred(int(conn.Fd()), unix.SOL_SOCKET, unix.SO_PEERCRED)
	if err != nil {
		return Service{}, fmt.Errorf("identify the member: %w", err)
	}
	loaded, err := Systemctl(ctx, "list-units", "--plain", "--no-legend", "--full", "kvd.service", "kvd@*.service")
	if err != nil {
		return Service{}, err
	}
	for line := range strings.Lines(loaded) {
		name, _, _ := strings.Cut(strings.TrimSpace(line), " ")
		s, err := ParseService(name)
		if err != nil {
			continue
		}
		if p, err := Show(ctx, name, "MainPID", "ControlPID", "UID"); err != nil || belongsTo(peer, p) {
			return s, err
		}
	}
	return Service{}, errors.New("the member is not the main process of kvd.service or kvd@NAME.service, " +
		"so it cannot be checked or restarted")
}

// belongsTo reports whether a peer is the main process or the hook of a service with the properties p.
// The user must match too, because the peer may have exited and its process ID may have been reused.
func belongsTo(peer *unix.Ucred, p Properties) bool {
	pid := strconv.Itoa(int(peer.Pid))
	// A peer in another PID namespace has PID 0, which systemd also shows if there is no process.
	sameProcess := peer.Pid > 0 && (p.Get("MainPID") == pid || p.Get("ControlPID") == pid)
	sameUser := peer.Uid == 0 || p.Get("UID") == strconv.FormatUint(uint64(peer.Uid), 10)
	return sameProcess && sameUser
}
