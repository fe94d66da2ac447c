package target

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// outputDelay is how long to wait for the output to be closed after a credential_process has
// exited. The process may have started a background agent that keeps the pipe open.
const outputDelay = time.Second

// runCredentialProcess runs a command and parses the credentials that it prints. Errors name only
// the executable, because the arguments and both outputs may contain secrets.
func runCredentialProcess(ctx context.Context, command string, timeout time.Duration) (none credentials.Value, err error) {
	args := splitCommand(command)
	if _, err := exec.LookPath(command); err == nil {
		args = []string{command} // the INI parser removes quotes that surround the whole value
	}
	if _, err := exec.LookPath(args[0]); err != nil && strings.Contains(args[0], "=") {
		return none, errors.New("the command is not run by a shell; set variables with env")
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var output limitedBuffer
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Stdout = &output
	cmd.WaitDelay = outputDelay
	if !hasTerminal() { // a separate process group could not prompt on the terminal
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	}
	switch err := cmd.Run(); {
	case err == nil || errors.Is(err, exec.ErrWaitDelay):
	case ctx.Err() != nil:
		return none, transientError{error: fmt.Errorf("%s timed out after %v and was killed", args[0], timeout), final: true}
	case output.exceeded:
		return none, fmt.Errorf("%s printed more than %d bytes", args[0], maxCredentialsBytes)
	case errors.As(err, new(*exec.ExitError)):
		return none, transientError{error: fmt.Errorf("%s failed: %w; run it manually to see its output", args[0], err)}
	default:
		return none, err
	}
	var printed struct {
		AccessKeyID, SecretAccessKey, SessionToken string
		Expiration                                 time.Time
	}
	if json.Unmarshal(output.data, &printed) != nil || printed.AccessKeyID == "" || printed.SecretAccessKey == "" {
		return none, fmt.Errorf("%s did not print JSON with AccessKeyId, SecretAccessKey and an optional Expiration in RFC 3339", args[0])
	}
	return credentials.Value{
		AccessKeyID: printed.AccessKeyID, SecretAccessKey: printed.SecretAccessKey, SessionToken: printed.SessionToken,
		Expiration: printed.Expiration, SignerType: credentials.SignatureV4,
	}, nil
}

// commandWord matches one word of a command. Its groups are an optional "name=", the text in
// double quotes and the text in single quotes, or else an unquoted word.
var commandWord = regexp.MustCompile(`([^\s"'=]+=)?(?:"((?:[^"\\]|\\.)*)"|'([^']*)')(?:\s|$)|(\S+)`)

// splitCommand splits a command at white space. Quotes protect white space only if they surround a
// whole argument, or the value in name=value. Any other character is literal, and nothing is
// expanded.
func splitCommand(command string) (args []string) {
	unescape := strings.NewReplacer(`\"`, `"`, `\\`, `\`)
	for _, word := range commandWord.FindAllStringSubmatch(command, -1) {
		args = append(args, word[1]+unescape.Replace(word[2])+word[3]+word[4])
	}
	return args
}

// hasTerminal reports whether this process has a controlling terminal.
func hasTerminal() bool {
	terminal, err := os.Open("/dev/tty")
	if err != nil {
		return false
	}
	terminal.Close()
	return true
}

// limitedBuffer collects up to maxCredentialsBytes.
type limitedBuffer struct {
	data     []byte
	exceeded bool
}

// Write implements io.Writer.
func (b *limitedBuffer) Write(p []byte) (int, error) {
	if len(b.data)+len(p) > maxCredentialsBytes {
		b.exceeded = true
		return 0, errors.New("too much output")
	}
	b.data = append(b.data, p...)
	return len(p), nil
}
