package oracle

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	bolt "go.etcd.io/bbolt"

	"kvd/internal/testkit"
)

// Log returns what the server has written so far.
func (s *Server) Log() string { return readLog(s.log) }

// LogTail returns the last lines of the log.
func (s *Server) LogTail(lines int) string { return tail(s.Log(), lines) }

func readLog(path string) string {
	b, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err.Error()
	}
	return string(b)
}

// LogFile returns the path of the file that holds the output of the server's processes.
func (s *Server) LogFile() string { return s.log }

// WaitLog waits until the log contains text. A member logs asynchronously, so the line about a request may appear
// after the response.
func (m *Member) WaitLog(text string) {
	m.t.Helper()
	testkit.Eventually(m.t, fmt.Sprintf("%s logs %q", m.Name, text), func() bool { return strings.Contains(m.Log(), text) })
}

// tail returns the last lines of a log.
func tail(log string, lines int) string {
	all := bytes.Split(bytes.TrimSpace([]byte(log)), []byte("\n"))
	if len(all) > lines {
		all = all[len(all)-lines:]
	}
	for i, line := range all {
		all[i] = line[:min(len(line), 600)]
	}
	return string(bytes.Join(all, []byte("\n")))
}

// AuthRows returns the rows of users and roles; see Rows.
func (m *Member) AuthRows(t testing.TB) map[string]string {
	t.Helper()
	return m.Rows(t, "auth", "authUsers", "authRoles")
}

// Rows returns the rows of some buckets in the database of a stopped member, by "BUCKET KEY".
func (m *Member) Rows(t testing.TB, buckets ...string) map[string]string {
	t.Helper()
	db := testkit.Value(bolt.Open(filepath.Join(m.DataDir, "member/snap/db"), 0o600, &bolt.Options{ReadOnly: true, Timeout: testkit.Timeout}))(t)
	defer db.Close() //nolint:errcheck // it was only read
	rows := map[string]string{}
	testkit.Must(t, db.View(func(tx *bolt.Tx) (err error) {
		for _, name := range buckets {
			err = errors.Join(err, tx.Bucket([]byte(name)).ForEach(func(key, row []byte) error {
				rows[name+" "+string(key)] = string(row)
				return nil
			}))
		}
		return err
	}))
	return rows
}
