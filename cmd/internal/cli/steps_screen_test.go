package cli

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// Of a line that has become two, the first would stay on the screen each time.
func TestTheBarFitsIntoANarrowTerminal(t *testing.T) {
	side, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skipf("there are no terminals here: %v", err)
	}
	defer side.Close()
	number, err := unix.IoctlGetInt(int(side.Fd()), unix.TIOCGPTN)
	if err == nil {
		err = unix.IoctlSetPointerInt(int(side.Fd()), unix.TIOCSPTLCK, 0)
	}
	testkit.Must(t, err)
	screen, err := os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|unix.O_NOCTTY, 0)
	testkit.Must(t, err)
	defer screen.Close()
	const columns = 40
	testkit.Must(t, unix.IoctlSetWinsize(int(screen.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: columns}))
	now := time.Unix(0, 0)
	s := NewSteps(screen, func() time.Time { return now })
	s.Show("reading the database", 0, 100)
	now = now.Add(time.Minute)
	s.Show("reading the database", 50, 100)

	shown := make([]byte, 1000)
	n, err := side.Read(shown)
	testkit.Must(t, err)
	if line := strings.TrimPrefix(string(shown[:n]), "\r"); !strings.HasPrefix(line, "reading the database [#") || len(line) >= columns {
		t.Errorf("%d columns have %q", columns, line)
	}
}
