package support

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"
)

const maxJournalBytes = 6 << 20 // size limit for the journal

// journalText is the collected journal of kvd's units.
type journalText struct {
	text      []byte
	truncated bool // the oldest entries were dropped because of the size limit
}

// readJournal returns the most recent journal entries of kvd's units, in chronological order.
func readJournal(ctx context.Context) (journal journalText, err error) {
	ctx, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "journalctl", "--unit=kvd*", "--reverse", "--quiet", "--no-pager", "--all",
		"--output=json", "--output-fields=MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,_PID")
	cmd.WaitDelay = time.Second
	var errs bytes.Buffer
	cmd.Stderr = &errs
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return journal, withoutSystemd(err)
	}
	lines, readErr := journalLines(out, maxJournalBytes)
	cancel() // stop journalctl, which may have many older entries left
	err = cmd.Wait()
	switch {
	case errors.Is(readErr, errJournalTruncated):
		journal.truncated = true
		lines = append(lines, fmt.Sprintf("[older entries omitted: %v]\n", readErr))
	case readErr != nil:
		lines = append(lines, fmt.Sprintf("[older entries could not be read: %v]\n", readErr))
	case len(lines) == 0:
		return journal, withoutSystemd(errors.Join(errors.New("the journal has no entries that this user may read"),
			err, errors.New(errs.String())))
	}
	slices.Reverse(lines)
	journal.text = []byte(strings.Join(lines, ""))
	return journal, nil
}

var errJournalTruncated = errors.New("the limit for the journal is 6 MiB")

// journalLines converts journalctl's JSON records to text lines. It stops with errJournalTruncated
// before the lines exceed maxBytes in total.
func journalLines(in io.Reader, maxBytes int) (lines []string, err error) {
	for records := json.NewDecoder(in); ; {
		var r journalRecord
		err := records.Decode(&r)
		if errors.Is(err, io.EOF) {
			return lines, nil
		}
		if err != nil {
			return lines, err
		}
		line := r.line()
		maxBytes -= len(line)
		if maxBytes < 0 {
			return lines, errJournalTruncated
		}
		lines = append(lines, line)
	}
}

// journalRecord is one record of journalctl's JSON output.
type journalRecord struct {
	Micros   string `json:"__REALTIME_TIMESTAMP"`
	Message  any    `json:"MESSAGE"` // a string, or an array of bytes if the message is not valid text
	Priority string `json:"PRIORITY"`
	Program  string `json:"SYSLOG_IDENTIFIER"`
	PID      string `json:"_PID"`
}

// line formats the record as one line, with stored keys redacted.
func (r *journalRecord) line() string {
	micros, _ := strconv.ParseInt(r.Micros, 10, 64) // a missing timestamp is shown as 1970
	text, ok := r.Message.(string)
	if codes, isList := r.Message.([]any); isList {
		var b []byte
		for _, code := range codes {
			n, _ := code.(float64) // an unexpected element becomes a zero byte
			b = append(b, byte(n))
		}
		text, ok = string(b), true
	}
	if !ok {
		text = "[no message]"
	}
	return fmt.Sprintf("%s %s[%s] <%s> %s\n", time.UnixMicro(micros).UTC().Format("2006-01-02T15:04:05.000000Z"),
		r.Program, r.PID, r.Priority, redactLogMessage(text))
}
