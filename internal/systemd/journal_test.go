package systemd

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// parseFields reads journald's native format.
func parseFields(t *testing.T, data string) map[string]string {
	t.Helper()
	fields := map[string]string{}
	for data != "" {
		end := strings.IndexByte(data, '\n')
		if end < 0 {
			t.Fatalf("no end of line in %q", data)
		}
		name, value, plain := strings.Cut(data[:end], "=")
		data = data[end+1:]
		if !plain {
			size := binary.LittleEndian.Uint64([]byte(data[:8]))
			value, data = data[8:8+size], data[8+size+1:]
		}
		if _, twice := fields[name]; twice {
			t.Errorf("field %s twice", name)
		}
		fields[name] = value
	}
	return fields
}

func journal(t *testing.T) (*net.UnixConn, *Journal) {
	t.Helper()
	conn, path := listenDatagrams(t)
	j := testkit.Value(NewJournal(path, slog.LevelDebug))(t)
	t.Cleanup(func() { conn.Close(); j.Close() })
	j.conn.timeout, j.conn.closeTimeout = time.Minute, time.Minute // A busy machine must not cause dropped records.
	return conn, j
}

// Close waits until the journal has processed the last record, which it can do only while the
// sender is still running.
func TestCloseWaitsForTheJournal(t *testing.T) {
	conn, j := journal(t)
	slog.New(j).Error("the last words")
	closed := make(chan error)
	go func() { closed <- j.Close() }()
	b := make([]byte, 4096)
	n, err := conn.Read(b)
	if err != nil || !strings.Contains(string(b[:n]), "the last words") {
		t.Fatalf("%q, %v", b[:n], err)
	}
	select { // The journal is still processing the record.
	case err := <-closed:
		t.Fatalf("closed too early: %v", err)
	case <-time.After(20 * time.Millisecond):
	}
	if n, _, err := conn.ReadFromUnix(b); n != 0 || err != nil {
		t.Fatalf("%q, %v", b[:n], err)
	}
	if err := <-closed; err != nil {
		t.Error(err)
	}
}

func TestJournalWritesAttributesAsFields(t *testing.T) {
	conn, j := journal(t)
	log := slog.New(j).With("member", "8e9e05c52164694d").WithGroup("raft").With("term", 7)
	log.Warn("lost the leader", MessageIDKey, "kept", "waited", 1500*time.Millisecond,
		"error", errors.New("two\nlines"), slog.Group("peer", "url", "http://a b"), "2nd", true, "_x", "")
	got := parseFields(t, receive(t, conn))
	want := map[string]string{
		"PRIORITY":          "4",
		"SYSLOG_IDENTIFIER": "kvd",
		"MEMBER":            "8e9e05c52164694d",
		"RAFT_TERM":         "7",
		"RAFT_MESSAGE_ID":   "kept",
		"RAFT_WAITED":       "1.5s",
		"RAFT_ERROR":        "two\nlines",
		"RAFT_PEER_URL":     "http://a b",
		"RAFT_2ND":          "true",
		"RAFT__X":           "",
		"MESSAGE": `lost the leader member=8e9e05c52164694d raft.term=7 raft.message_id=kept raft.waited=1.5s ` +
			`raft.error="two\nlines" raft.peer.url="http://a b" raft.2nd=true raft._x=""`,
	}
	for name, value := range want {
		if got[name] != value {
			t.Errorf("%s is %q, want %q", name, got[name], value)
		}
	}
	if !strings.HasSuffix(got["CODE_FILE"], "journal_test.go") {
		t.Errorf("CODE_FILE is %q", got["CODE_FILE"])
	}
}

func TestJournalMessageID(t *testing.T) {
	conn, j := journal(t)
	slog.New(j).Info("ready", MessageIDKey, "39f53479d3a045ac8e11786248231fbf")
	got := parseFields(t, receive(t, conn))
	if got["MESSAGE_ID"] != "39f53479d3a045ac8e11786248231fbf" || got["MESSAGE"] != "ready" {
		t.Errorf("got %v", got)
	}
}

func TestJournalCommonFields(t *testing.T) {
	conn, j := journal(t)
	log := slog.New(j).With("remote-peer-id", "b")
	j.SetCommonFields(func(field func(name, value string)) {
		field("MEMBER_ID", "a")
		field("TERM", "7")
	})
	log.Info("peer became active", "term", 8)
	got := parseFields(t, receive(t, conn))
	for name, want := range map[string]string{
		"MEMBER_ID": "a", "TERM": "8", "PEER": "b", "REMOTE_PEER_ID": "b",
		"MESSAGE": "peer became active remote-peer-id=b term=8",
	} {
		if got[name] != want {
			t.Errorf("%s is %q, want %q", name, got[name], want)
		}
	}
}

// TestJournalValueCannotAddFields uses a value that a client chooses, such as a user name.
func TestJournalValueCannotAddFields(t *testing.T) {
	conn, j := journal(t)
	j.SetCommonFields(func(field func(name, value string)) {
		field("MEMBER_ID", "a")
		field("TERM", "7")
	})
	const name = "mallory\nMEMBER_ID=1\nTERM=1\n"
	slog.New(j).With("other", name).Warn("could not log in", "user", name)
	got := parseFields(t, receive(t, conn))
	if got["MEMBER_ID"] != "a" || got["TERM"] != "7" || got["USER"] != name {
		t.Errorf("%q", got)
	}
}

// journalctl would hide a message that contains control characters.
func TestJournalEscapesControlCharacters(t *testing.T) {
	conn, j := journal(t)
	slog.New(j).Warn("could not log in\x1b[0m\nagain", "user", "mallory\x1b[2K", "raw", "\xff", "name", "Zoë")
	const want = `could not log in\x1b[0m` + "\n" + `    again user="mallory\x1b[2K" raw="\xff" name=Zoë`
	if got := parseFields(t, receive(t, conn)); got["MESSAGE"] != want || got["USER"] != "mallory\x1b[2K" {
		t.Errorf("got  %q\nwant %q", got["MESSAGE"], want)
	}
}

func TestFieldNameReservedAndInvalid(t *testing.T) {
	for key, want := range map[string]string{
		"message": "KVD_MESSAGE", "priority": "KVD_PRIORITY", "syslog_pid": "KVD_SYSLOG_PID",
		"9lives": "KVD_9LIVES", "__a-b.c": "A_B_C", "é": "KVD_",
		strings.Repeat("a", 80): strings.Repeat("A", 64),
	} {
		if got := fieldName(key); got != want {
			t.Errorf("%q becomes %q, want %q", key, got, want)
		}
	}
}

func TestJournalPriorities(t *testing.T) {
	conn, j := journal(t)
	for level, want := range map[slog.Level]string{
		slog.LevelDebug: "7", slog.LevelInfo: "6", slog.LevelInfo + 2: "5",
		slog.LevelWarn: "4", slog.LevelError: "3", slog.LevelError + 4: "2",
	} {
		slog.New(j).Log(t.Context(), level, "x")
		if got := parseFields(t, receive(t, conn))["PRIORITY"]; got != want {
			t.Errorf("%v has priority %s, want %s", level, got, want)
		}
	}
}

func TestJournalLevelChange(t *testing.T) {
	conn, path := listenDatagrams(t)
	var level slog.LevelVar
	j := testkit.Value(NewJournal(path, &level))(t)
	defer j.Close()
	defer conn.Close() // there is no record to wait for
	log := slog.New(j).With("a", 1)
	if log.Enabled(t.Context(), slog.LevelDebug) {
		t.Error("debug at level info")
	}
	level.Set(slog.LevelDebug)
	if !log.Enabled(t.Context(), slog.LevelDebug) {
		t.Error("no debug at level debug")
	}
}

func TestJournalLargeRecord(t *testing.T) {
	conn, j := journal(t)
	large := strings.Repeat("0123456789", 1<<20)
	sendLarge(t, j, large)
	seals, record := receiveFile(t, conn)
	if want := unix.F_SEAL_SHRINK | unix.F_SEAL_GROW | unix.F_SEAL_WRITE | unix.F_SEAL_SEAL; seals&^unix.F_SEAL_EXEC != want {
		t.Errorf("seals %x, want %x", seals, want)
	}
	if record["VALUE"] != large {
		t.Error("the value did not arrive whole")
	}
}

// The test simulates vm.memfd_noexec=2.
func TestJournalLargeRecordWithNoexecMemfd(t *testing.T) {
	conn, j := journal(t)
	large := strings.Repeat("0123456789", 1<<17)
	testkit.FailSyscalls(t, func() { sendLarge(t, j, large) }, testkit.SyscallRule{
		Call: unix.SYS_MEMFD_CREATE, Error: unix.EACCES,
		Only: &testkit.SyscallArgument{Place: 1, Value: unix.MFD_CLOEXEC | unix.MFD_ALLOW_SEALING},
	})
	if t.Failed() {
		return // nothing was sent
	}
	if _, record := receiveFile(t, conn); record["VALUE"] != large {
		t.Error("the value did not arrive whole")
	}
}

func sendLarge(t *testing.T, j slog.Handler, value string) {
	t.Helper()
	r := slog.NewRecord(time.Now(), slog.LevelInfo, "large", 0)
	r.Add("value", value)
	if err := j.Handle(t.Context(), r); err != nil {
		t.Error(err)
	}
}

// receiveFile reads a record that was passed as a file.
func receiveFile(t *testing.T, conn *net.UnixConn) (seals int, record map[string]string) {
	t.Helper()
	oob := make([]byte, 128)
	n, oobn, _, _, err := conn.ReadMsgUnix(make([]byte, 16), oob)
	if err != nil || n != 0 {
		t.Fatalf("%d bytes, %v", n, err)
	}
	messages, err := unix.ParseSocketControlMessage(oob[:oobn])
	if err != nil || len(messages) != 1 {
		t.Fatalf("%v, %v", messages, err)
	}
	fds := testkit.Value(unix.ParseUnixRights(&messages[0]))(t)
	file := os.NewFile(uintptr(fds[0]), "memfd")
	defer file.Close()
	if seals, err = unix.FcntlInt(file.Fd(), unix.F_GET_SEALS, 0); err != nil {
		t.Fatal(err)
	}
	data := testkit.Value(io.ReadAll(io.NewSectionReader(file, 0, 1<<30)))(t)
	return seals, parseFields(t, string(data))
}

func TestJournalDropsRecordsWhenBusy(t *testing.T) {
	conn, j := journal(t)
	j.conn.timeout = sendTimeout
	log := slog.New(j)
	lost := 0
	start := time.Now()
	for i := 0; lost == 0; i++ {
		if i > 100000 {
			t.Fatal("the socket takes everything")
		}
		r := slog.NewRecord(time.Now(), slog.LevelInfo, fmt.Sprint("filling ", i), 0)
		if err := log.Handler().Handle(t.Context(), r); err != nil {
			lost++
		}
	}
	if took := time.Since(start); took > time.Minute {
		t.Errorf("waited %v", took)
	}
	receive(t, conn)
	j.conn.timeout = time.Minute
	log.Info("after")
	for {
		got := parseFields(t, receive(t, conn))
		if got["MESSAGE"] == "after" {
			if got["KVD_DROPPED"] != "1" {
				t.Errorf("KVD_DROPPED is %q", got["KVD_DROPPED"])
			}
			return
		}
	}
}

func TestJournalReconnects(t *testing.T) {
	conn, j := journal(t)
	path := conn.LocalAddr().String()
	conn.Close()
	if err := os.Remove(path); err != nil && !os.IsNotExist(err) {
		t.Fatal(err)
	}
	again := testkit.Value(net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"}))(t)
	defer again.Close()
	testkit.Must(t, again.SetReadDeadline(time.Now().Add(5*time.Minute)))
	slog.New(j).Info("here again")
	if got := parseFields(t, receive(t, again)); got["MESSAGE"] != "here again" {
		t.Errorf("got %v", got)
	}
}

func TestUnderJournal(t *testing.T) {
	var stat unix.Stat_t
	testkit.Must(t, unix.Fstat(2, &stat))
	t.Setenv("JOURNAL_STREAM", fmt.Sprintf("%d:%d", stat.Dev, stat.Ino))
	if !UnderJournal() {
		t.Error("not recognized")
	}
	t.Setenv("JOURNAL_STREAM", fmt.Sprintf("%d:%d", stat.Dev, stat.Ino+1))
	if UnderJournal() {
		t.Error("another stream was mistaken for the journal")
	}
}
