package restore

import (
	"context"
	"crypto/sha256"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	"kvd/internal/backup"
)

const (
	// socketCheckInterval is how often the server checks that its socket still exists. Logging out
	// removes the socket.
	socketCheckInterval = time.Second
	// cacheIOTimeout limits the wait for the first request, and each read and write.
	cacheIOTimeout = time.Minute
)

// CacheServer configures the cache server of one backup. The command-line code supplies the
// function fields, which handle flags, messages and exit codes.
type CacheServer struct {
	KeyFile string
	// List validates a selection and lists the backup.
	List func(context.Context, Selection) (*backup.History, error)
	// Open reads the selected point in time with reader, and writes messages for the user to stderr.
	Open func(ctx context.Context, s Selection, h *backup.History, reader *Reader, stderr io.Writer) (*Database, error)
	// ExitCode returns the code with which the client exits after an error.
	ExitCode func(error) int
}

// cacheProcess is the state of a running cache server. It keeps one database of one backup, and
// serves one request at a time.
type cacheProcess struct {
	CacheServer
	scratch     string
	reader      *Reader
	fingerprint [sha256.Size]byte // from the first request
	deadline    time.Time         // when the server exits, unless another request arrives first
}

// Run serves requests on the listening socket that is the process's standard input. It returns when
// it has been idle for the last request's Keep duration, the socket is removed, a request cannot
// use the database, or ctx is canceled.
func (s CacheServer) Run(ctx context.Context) error {
	inherited, err := net.FileListener(os.Stdin)
	if err != nil {
		return fmt.Errorf("standard input is not a socket; --serve-cache is only for use by \"kvctl get --backup\": %w", err)
	}
	defer inherited.Close()
	listener, ok := inherited.(*net.UnixListener)
	if !ok {
		return errors.New("standard input is not a Unix socket")
	}
	socket := listener.Addr().String()
	own, err := os.Stat(socket)
	if err != nil {
		return err
	}
	reachable := func() bool {
		now, err := os.Stat(socket)
		return err == nil && os.SameFile(own, now)
	}
	c := &cacheProcess{CacheServer: s, deadline: time.Now().Add(cacheIOTimeout)}
	c.scratch, err = MakeTempDir("", "kvd-restore-*")
	if err != nil {
		return err
	}
	c.reader = NewReader(nil, c.scratch)
	defer os.RemoveAll(c.scratch) //nolint:errcheck // a leftover directory is harmless and clearly named
	for ctx.Err() == nil && time.Now().Before(c.deadline) && reachable() {
		if err := listener.SetDeadline(time.Now().Add(min(socketCheckInterval, time.Until(c.deadline)))); err != nil {
			return err
		}
		conn, err := listener.Accept()
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
		case err != nil:
			return err
		case c.serveConn(ctx, conn):
			conn.Close()
		default:
			defer conn.Close() // the client sees EOF only after the database has been released
			c.deadline = time.Time{}
		}
	}
	return c.reader.Close() // do not unlink the socket, which may already belong to the next server
}

// serveConn serves one connection's request, and reports whether the server should keep running.
func (c *cacheProcess) serveConn(ctx context.Context, conn net.Conn) bool {
	var q cacheRequest
	if conn.SetReadDeadline(time.Now().Add(cacheIOTimeout)) != nil || gob.NewDecoder(conn).Decode(&q) != nil {
		return false
	}
	first := c.fingerprint == [sha256.Size]byte{}
	if q.Keep <= 0 || !first && q.Setting != c.fingerprint || conn.SetReadDeadline(time.Time{}) != nil {
		return false
	}
	c.fingerprint = q.Setting
	ctx, cancel := context.WithCancel(ctx)
	var watching sync.WaitGroup
	watching.Go(func() {
		_, _ = io.Copy(io.Discard, conn) // returns when the client disconnects
		cancel()
	})
	replies := &cacheReplies{conn: conn, to: gob.NewEncoder(conn)}
	held := c.reader.HasDatabase()
	response, err := c.serveRange(ctx, &q, replies)
	if c.KeyFile != "" && !held && c.reader.HasDatabase() {
		fmt.Fprintf(replies, "A decrypted copy of the database is kept in an unlinked file in %s until it has been unused "+
			"for %v. Use --backup-cache=0 to discard it.\n",
			filepath.Dir(c.scratch), q.Keep)
	}
	interrupted := ctx.Err() != nil
	last := cacheReply{Done: true, Answer: response}
	if err != nil {
		last.Error = err.Error()
		last.Code = c.ExitCode(err)
	}
	if !interrupted {
		replies.send(last)
	}
	_ = conn.SetReadDeadline(time.Now()) // fails only if the read has already returned
	watching.Wait()
	c.deadline = time.Now().Add(min(q.Keep, MaxCacheTime))
	return !interrupted && c.reader.HasDatabase()
}

// serveRange serves one request. It lists the backup every time, because the backup grows and
// credentials expire.
func (c *cacheProcess) serveRange(ctx context.Context, q *cacheRequest, replies *cacheReplies) ([]byte, error) {
	selection := Selection{At: q.At, Before: q.Before, Generation: q.Generation, Revision: q.Revision}
	history, err := c.List(ctx, selection)
	if err != nil {
		return nil, err
	}
	if !c.reader.HasDatabase() {
		defer TuneGC()()
	}
	c.reader.SetHistory(history)
	c.reader.Progress = replies.progress
	database, err := c.Open(ctx, selection, history, c.reader, replies)
	if err != nil {
		return nil, ExplainTempSpace(err, c.scratch)
	}
	return ServeRange(database, q.Request)
}

// cacheReplies sends replies to a client. Its send method is safe for concurrent use.
type cacheReplies struct {
	mu           sync.Mutex
	conn         net.Conn
	to           *gob.Encoder
	lastProgress time.Time
}

// send writes one reply. If that fails, it closes the connection, which cancels the request.
func (r *cacheReplies) send(reply cacheReply) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.conn.SetWriteDeadline(time.Now().Add(cacheIOTimeout)) != nil || r.to.Encode(reply) != nil {
		r.conn.Close()
	}
}

// Write sends text for the client's standard error.
func (r *cacheReplies) Write(note []byte) (int, error) {
	r.send(cacheReply{Note: note})
	return len(note), nil
}

func (r *cacheReplies) progress(step string, completed, total int64) {
	if completed >= total || time.Since(r.lastProgress) > 50*time.Millisecond {
		r.lastProgress = time.Now()
		r.send(cacheReply{Step: step, Made: completed, Total: total})
	}
}
