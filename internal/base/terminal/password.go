package terminal

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"

	"golang.org/x/sys/unix"

	"kvd/internal/base/bounded"
	"kvd/internal/base/textfile"
)

// PromptPassword reads one line, with echo disabled if in is a terminal. Like etcdctl, it prints
// the prompt to out, and removes the surrounding white space. It also removes a byte order mark.
func PromptPassword(prompt string, in io.Reader, out io.Writer) (string, error) {
	fmt.Fprint(out, prompt)
	defer fmt.Fprintln(out)
	if f, ok := in.(*os.File); ok && IsTerminal(f) {
		show, err := disableEcho(f)
		if err != nil {
			return "", fmt.Errorf("disable terminal echo: %w", err)
		}
		defer show()
	}
	line, err := readLine(bounded.NewReader(in, bounded.ReplyBytes))
	if err != nil {
		return "", fmt.Errorf("read the password: %w", err)
	}
	password, err := textfile.Password(line)
	return strings.TrimSpace(password), err
}

// disableEcho disables terminal echo until show is called. Echo is also restored if a signal
// terminates the process first.
func disableEcho(f *os.File) (show func(), err error) {
	fd := int(f.Fd())
	before, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	if err != nil {
		return nil, err
	}
	// Restoring fails only if the terminal has been closed.
	restore := func() { _ = unix.IoctlSetTermios(fd, unix.TCSETS, before) }

	// Catch signals before disabling echo. A signal between the two steps would otherwise leave
	// echo disabled.
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM)
	silent := *before
	silent.Lflag &^= unix.ECHO
	if err := unix.IoctlSetTermios(fd, unix.TCSETS, &silent); err != nil {
		signal.Stop(signals)
		return nil, err
	}
	read := make(chan struct{})
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		select {
		case sig := <-signals:
			restore()
			os.Exit(128 + int(sig.(unix.Signal)))
		case <-read:
		}
	}()
	return func() {
		signal.Stop(signals)
		close(read)
		<-ended
		restore()
	}, nil
}

// readLine reads one line without buffering, because the rest of the input belongs to the command.
func readLine(in io.Reader) (string, error) {
	var line []byte
	for b := make([]byte, 1); ; {
		n, err := in.Read(b)
		line = append(line, b[:n]...)
		switch {
		case err == io.EOF || bytes.HasSuffix(line, []byte("\n")):
			return string(line), nil
		case err != nil:
			return "", err
		}
	}
}
