package systemd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// JournalSocket is the socket for journald's native protocol.
	JournalSocket = "/run/systemd/journal/socket"
	// MessageIDKey is the key of the attribute that becomes the field MESSAGE_ID: 32
	// hexadecimal digits that identify a kind of event.
	MessageIDKey = "message_id"
	// Identifier is kvd's SYSLOG_IDENTIFIER.
	Identifier = "kvd"

	// sendTimeout is how long a log call may wait for a busy journal. After that the record is
	// dropped, and the next record reports the number of dropped records.
	sendTimeout = 100 * time.Millisecond
	// asyncSendTimeout replaces sendTimeout after SetOutput, because log calls then no longer wait
	// for Send. It is long enough for journald to restart, or to sync its files to a busy disk.
	asyncSendTimeout = time.Minute
	// closeTimeout is how long Close waits for the journal.
	closeTimeout = 2 * time.Second
)

// Journal is a slog.Handler that writes records to journald. Attributes become fields. They are
// also appended to the message, because journalctl shows only the message by default. A Journal is
// safe for concurrent use.
type Journal struct {
	conn  *journalConn
	level slog.Leveler
	// WithAttrs and WithGroup set these fields. Derived handlers share the bytes, which must not be
	// modified.
	fields []byte // in the journal's format
	text   []byte // as appended to the message
	group  string // prefix of attribute names: "a.b."
}

// journalConn is the connection to journald. A Journal shares it with all handlers derived from it.
type journalConn struct {
	socket       string
	mu           sync.Mutex // guards conn
	conn         *net.UnixConn
	dropped      atomic.Uint64 // records that were dropped since the last successful send
	commonFields atomic.Pointer[CommonFields]
	output       io.Writer // if not nil, receives the records; see SetOutput
	timeout      time.Duration
	closeTimeout time.Duration
}

// CommonFields passes its callback the journal name and value of each field that all records share.
// It is called for every record, from any goroutine, and must not log.
type CommonFields func(field func(name, value string))

// SetCommonFields sets the fields to add to all later records, including those of derived handlers.
// They do not override a record's own fields, and are not appended to the message.
func (j *Journal) SetCommonFields(fields CommonFields) { j.conn.commonFields.Store(&fields) }

// SetOutput makes the handler write each record to w, in a single Write, instead of sending it. The
// caller must pass the records to Send later. SetOutput must be called before the first record is
// logged.
func (j *Journal) SetOutput(w io.Writer) {
	j.conn.output = w
	j.conn.timeout = asyncSendTimeout
}

// Send sends a record that the handler wrote to the writer given to SetOutput.
func (j *Journal) Send(data []byte) error { return j.conn.send(data) }

// NewJournal connects to the journal. An empty socket means JournalSocket.
func NewJournal(socket string, level slog.Leveler) (*Journal, error) {
	if socket == "" {
		socket = JournalSocket
	}
	j := &Journal{conn: &journalConn{socket: socket, timeout: sendTimeout, closeTimeout: closeTimeout}, level: level}
	j.conn.mu.Lock()
	defer j.conn.mu.Unlock()
	if err := j.conn.dialLocked(); err != nil {
		return nil, fmt.Errorf("journal %s: %w", socket, err)
	}
	return j, nil
}

// Close waits until the journal has processed the records, and closes the connection. Later records
// are lost.
func (j *Journal) Close() error {
	j.conn.mu.Lock()
	defer j.conn.mu.Unlock()
	if j.conn.conn == nil {
		return nil
	}
	j.conn.waitLocked()
	return j.conn.conn.Close()
}

// waitLocked waits up to closeTimeout for journald to process the records sent so far. journald
// asks the kernel which service the sender belongs to. If the process has exited by then,
// "journalctl -u" omits the record.
func (c *journalConn) waitLocked() {
	end := time.Now().Add(c.closeTimeout)
	c.timeout = c.closeTimeout
	// journald ignores an empty datagram. Once it has read this one, it has processed all earlier
	// ones.
	if c.sendControlLocked(nil) != nil {
		return
	}
	raw, err := c.conn.SyscallConn()
	if err != nil {
		return
	}
	for ; time.Now().Before(end); time.Sleep(time.Millisecond) {
		unread := 0
		controlErr := raw.Control(func(fd uintptr) { unread, err = unix.IoctlGetInt(int(fd), unix.SIOCOUTQ) })
		if controlErr != nil || err != nil || unread == 0 {
			return
		}
	}
}

// Enabled implements slog.Handler.
func (j *Journal) Enabled(_ context.Context, level slog.Level) bool {
	return level >= j.level.Level()
}

// WithAttrs implements slog.Handler.
func (j *Journal) WithAttrs(attrs []slog.Attr) slog.Handler {
	r := record{fields: append([]byte(nil), j.fields...), text: append([]byte(nil), j.text...)}
	for _, a := range attrs {
		r.addAttr(j.group, a)
	}
	derived := *j
	derived.fields = r.fields
	derived.text = r.text
	return &derived
}

// WithGroup implements slog.Handler.
func (j *Journal) WithGroup(name string) slog.Handler {
	if name == "" {
		return j
	}
	derived := *j
	derived.group += name + "."
	return &derived
}

// Handle implements slog.Handler.
func (j *Journal) Handle(_ context.Context, in slog.Record) error {
	r := recordPool.Get().(*record)
	defer recordPool.Put(r)
	r.fields = append(r.fields[:0], j.fields...)
	r.text = append(AppendClean(r.text[:0], in.Message), j.text...)
	in.Attrs(func(a slog.Attr) bool {
		r.addAttr(j.group, a)
		return true
	})
	if common := j.conn.commonFields.Load(); common != nil {
		(*common)(func(name, value string) {
			if !r.hasField(name) {
				r.addField(name, value)
			}
		})
	}
	r.addField("MESSAGE", string(r.text))
	r.addField("PRIORITY", priority(in.Level))
	r.addField("SYSLOG_IDENTIFIER", Identifier)
	if in.PC != 0 {
		frame, _ := runtime.CallersFrames([]uintptr{in.PC}).Next()
		r.addField("CODE_FILE", frame.File)
		r.addField("CODE_LINE", fmt.Sprint(frame.Line))
		r.addField("CODE_FUNC", frame.Function)
	}
	if w := j.conn.output; w != nil {
		_, err := w.Write(r.fields)
		return err
	}
	return j.conn.send(r.fields)
}

// send sends a record. It retries only if journald has closed the connection, because only then is
// it certain that the record did not arrive.
func (c *journalConn) send(data []byte) error {
	lost := c.dropped.Load()
	if lost > 0 {
		data = fmt.Appendf(data[:len(data):len(data)], "KVD_DROPPED=%d\n", lost)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	err := c.writeLocked(data)
	if errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ENOTCONN) {
		if err = c.dialLocked(); err == nil {
			err = c.writeLocked(data)
		}
	}
	if err != nil {
		c.dropped.Add(1)
		return fmt.Errorf("journal %s: %w", c.socket, err)
	}
	c.dropped.Add(-lost)
	return nil
}

// dialLocked replaces the connection. It uses a connected socket. On an unconnected one, a write
// that blocks on a busy journal would not be woken when journald resumes reading.
func (c *journalConn) dialLocked() error {
	conn, err := net.DialUnix("unixgram", nil, &net.UnixAddr{Name: c.socket, Net: "unixgram"})
	if err != nil {
		return err
	}
	if c.conn != nil {
		c.conn.Close() // The old connection is broken, so the error is irrelevant.
	}
	c.conn = conn
	return nil
}

func (c *journalConn) writeLocked(data []byte) error {
	if err := c.conn.SetWriteDeadline(time.Now().Add(c.timeout)); err != nil {
		return err
	}
	_, err := c.conn.Write(data)
	if errors.Is(err, syscall.EMSGSIZE) || errors.Is(err, syscall.ENOBUFS) {
		return c.writeLargeLocked(data)
	}
	return err
}

// writeLargeLocked sends a record that is too large for a datagram. The protocol requires such a
// record to be passed in a sealed memfd.
func (c *journalConn) writeLargeLocked(data []byte) error {
	// Use MFD_NOEXEC_SEAL only if the kernel requires it (vm.memfd_noexec). It adds a fifth seal,
	// and journald in systemd 252 accepts only files with exactly the four seals below.
	const flags = unix.MFD_CLOEXEC | unix.MFD_ALLOW_SEALING
	fd, err := unix.MemfdCreate("kvd-journal", flags)
	if err != nil {
		if fd, err = unix.MemfdCreate("kvd-journal", flags|unix.MFD_NOEXEC_SEAL); err != nil {
			return os.NewSyscallError("memfd_create", err)
		}
	}
	file := os.NewFile(uintptr(fd), "kvd-journal")
	defer file.Close()
	if _, err := file.Write(data); err != nil {
		return err
	}
	const seals = unix.F_SEAL_SHRINK | unix.F_SEAL_GROW | unix.F_SEAL_WRITE | unix.F_SEAL_SEAL
	if _, err := unix.FcntlInt(file.Fd(), unix.F_ADD_SEALS, seals); err != nil {
		return os.NewSyscallError("fcntl", err)
	}
	return c.sendControlLocked(unix.UnixRights(int(file.Fd())))
}

// sendControlLocked sends control data without a message. Package net cannot do that on a
// connected datagram socket.
func (c *journalConn) sendControlLocked(rights []byte) error {
	raw, err := c.conn.SyscallConn()
	if err != nil {
		return err
	}
	if err := c.conn.SetWriteDeadline(time.Now().Add(c.timeout)); err != nil {
		return err
	}
	var sent error
	err = raw.Write(func(fd uintptr) bool {
		sent = unix.Sendmsg(int(fd), nil, rights, nil, 0)
		return !errors.Is(sent, unix.EAGAIN)
	})
	if err == nil {
		err = os.NewSyscallError("sendmsg", sent)
	}
	return err
}

// priority returns the syslog priority of a level.
func priority(level slog.Level) string {
	switch {
	case level >= slog.LevelError+4:
		return "2" // critical
	case level >= slog.LevelError:
		return "3"
	case level >= slog.LevelWarn:
		return "4"
	case level > slog.LevelInfo:
		return "5" // notice
	case level >= slog.LevelInfo:
		return "6"
	default:
		return "7"
	}
}

// UnderJournal reports whether standard error is connected to the journal. If so, records can be
// sent with the native protocol instead.
func UnderJournal() bool {
	var device, inode uint64
	if _, err := fmt.Sscanf(os.Getenv("JOURNAL_STREAM"), "%d:%d", &device, &inode); err != nil {
		return false
	}
	var stat unix.Stat_t
	if err := unix.Fstat(syscall.Stderr, &stat); err != nil {
		return false
	}
	return stat.Dev == device && stat.Ino == inode
}

// LogToKernel writes each line of an error message to the kernel's log, which is a generator's only
// way into the journal.
func LogToKernel(identifier, text string) {
	kmsg, err := os.OpenFile("/dev/kmsg", os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return // A container has no such device.
	}
	defer kmsg.Close()
	const daemonError = 3<<3 | 3 // the syslog facility and level
	for line := range strings.SplitSeq(text, "\n") {
		fmt.Fprintf(kmsg, "<%d>%s[%d]: %s\n", daemonError, identifier, os.Getpid(), line)
	}
}
