package units

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// A running member cannot start a unit, so it has its own unit checked through kvd-check.socket. It
// sends nothing: the server finds the unit by the member's process ID. The response is the check's
// output, followed by the line checkPassed if it has passed. Members of every version since 1.8 rely on this.
const (
	checkSocket = "/run/kvd-check.sock"
	checkPassed = "passed\n"

	checkTimeout   = 150 * time.Second // more than the check's own limit
	maxOutputBytes = 1 << 20
)

// RequestCheck returns why the service of this process would not start again, or why that could not be checked.
func RequestCheck(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "unix", checkSocket)
	if err != nil {
		return fmt.Errorf("the check did not run: %w; kvd-check.socket must be active, and the service's user in the group kvd", err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	response, err := io.ReadAll(io.LimitReader(conn, maxOutputBytes))
	switch {
	case err != nil || len(response) == 0:
		return fmt.Errorf("the check did not finish; \"journalctl -u 'kvd-check*'\" shows why: %w", errors.Join(err, io.ErrUnexpectedEOF))
	case strings.HasSuffix("\n"+string(response), "\n"+checkPassed):
		return nil
	}
	return errors.New(strings.TrimSpace(string(response)))
}

// ServeCheck responds to RequestCheck on a connection that systemd has accepted.
func ServeCheck(ctx context.Context, conn *os.File) error {
	output, err := checkPeer(ctx, conn)
	switch {
	case err == nil:
		output += checkPassed
	case !errors.Is(err, ErrRejected):
		output += err.Error()
	}
	_, err = io.WriteString(conn, output)
	return err
}

// checkPeer checks the service whose main process is at the other end of a connection.
func checkPeer(ctx context.Context, conn *os.File) (string, error) {
	peer, err := unix.GetsockoptUcred(int(conn.Fd()), unix.SOL_SOCKET, unix.SO_PEERCRED)
	if err != nil {
		return "", fmt.Errorf("identify the member: %w", err)
	}
	running, err := Systemctl(ctx, "list-units", "--plain", "--no-legend", "--full", "kvd.service", "kvd@*.service")
	if err != nil {
		return "", err
	}
	for line := range strings.Lines(running) {
		name, _, _ := strings.Cut(strings.TrimSpace(line), " ")
		s, err := ParseService(name)
		if err != nil {
			continue
		}
		p, err := show(ctx, name, "MainPID", "NeedDaemonReload")
		if err != nil {
			return "", err
		}
		if p.get("MainPID") != strconv.Itoa(int(peer.Pid)) {
			continue
		}
		if p.get("NeedDaemonReload") == "yes" { // else the restart would not use the files that are checked
			if _, err := Systemctl(ctx, "daemon-reload"); err != nil {
				return "", err
			}
		}
		return s.Check(ctx)
	}
	return "", errors.New("the configuration cannot be checked, because the member is not the main process of kvd.service or kvd@NAME.service")
}
