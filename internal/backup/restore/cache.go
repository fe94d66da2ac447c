package restore

// The cache server is a background process that keeps the database built for "kvctl get --backup",
// much as an ssh control master keeps a connection. Keeping a file instead would not help:
// reopening it takes as long as starting a member, and nothing would remove it. Each user has at
// most one cache server. This file implements the client, and cache_server.go the server.

import (
	"context"
	"crypto/sha256"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/base/clock"
)

// DefaultCacheTime and MaxCacheTime are the default and maximum times that the server waits for the
// next request.
const (
	DefaultCacheTime = 5 * time.Minute
	MaxCacheTime     = time.Hour
)

// ErrNoCache indicates that no cache server is available, so the caller must build its own
// database.
var ErrNoCache = errors.New("no backup cache is available")

// Selection holds the unparsed flags that select a point in time.
type Selection struct {
	At, Before, Generation string
	Revision               int64
}

// CacheQuery is a range request about a backup at a point in time.
type CacheQuery struct {
	Target, KeyFile string
	Selection
	Request []byte        // a RangeRequest in protobuf encoding
	Keep    time.Duration // how long the server keeps the database after this query

	Stderr   io.Writer // receives the server's messages for the user
	Terminal bool      // Stderr is a terminal
	Progress Progress
}

// CacheError is a query's failure, as the cache server reported it.
type CacheError struct {
	ExitCode int
	Message  string
}

func (e *CacheError) Error() string { return e.Message }

// cacheRequest is the gob-encoded request to the server. Each connection carries one.
type cacheRequest struct {
	// Setting is the result of cacheFingerprint. The server exits if a request has a different
	// value than the first request had.
	Setting                [sha256.Size]byte
	At, Before, Generation string
	Revision               int64
	Request                []byte
	Keep                   time.Duration // if 0, the server exits without replying
}

// cacheReply is one gob-encoded message from the server. The last message has Done set.
type cacheReply struct {
	Note        []byte // text for standard error
	Step        string // set in a progress report
	Made, Total int64

	Done   bool
	Answer []byte
	Error  string
	Code   int // exit code for Error
}

// QueryCache sends a query to the user's cache server, starting one if necessary, and returns the
// encoded RangeResponse. If query.Keep is 0, it stops any running server and returns ErrNoCache.
func QueryCache(ctx context.Context, query CacheQuery) ([]byte, error) {
	fingerprint, reusable := cacheFingerprint(query.Target, query.KeyFile)
	dir, err := lockCacheDir(ctx, &query)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	if !reusable {
		query.Keep = 0
	}
	q := cacheRequest{
		Setting: fingerprint, At: query.At, Before: query.Before, Generation: query.Generation, Revision: query.Revision,
		Request: query.Request, Keep: query.Keep,
	}
	socket := filepath.Join(dir.Name(), "backup.sock")
	response, err := q.send(ctx, socket, &query)
	if !errors.Is(err, ErrNoCache) || query.Keep == 0 {
		return response, err
	}
	if startCache(socket, query.Target, query.KeyFile) != nil {
		return nil, ErrNoCache
	}
	return q.send(ctx, socket, &query)
}

// cacheFingerprint returns a digest of everything that determines what a request may read: the
// target, the binary, the credentials and the key file. The server inherits these from the command
// that started it, and must not serve a command that has different ones. It returns false if the
// key cannot be read twice, as with a pipe.
func cacheFingerprint(target, keyFile string) (digest [sha256.Size]byte, ok bool) {
	all := slices.DeleteFunc(os.Environ(), func(v string) bool { return !strings.HasPrefix(v, "AWS_") && !strings.HasPrefix(v, "TMPDIR=") })
	slices.Sort(all)
	all = append(all, target)
	for _, path := range []string{"/proc/self/exe", keyFile} {
		if path == "" {
			continue
		}
		info, err := os.Stat(path)
		if err != nil || !info.Mode().IsRegular() || strings.HasPrefix(keyFile, "/dev/") || strings.HasPrefix(keyFile, "/proc/") {
			return digest, false
		}
		file := info.Sys().(*syscall.Stat_t)
		all = append(all, fmt.Sprint(file.Dev, file.Ino, file.Ctim))
	}
	return sha256.Sum256([]byte(strings.Join(all, "\x00"))), true
}

// lockCacheDir opens and locks the directory that holds the user's socket. The lock serializes
// requests, and closing the file releases it.
func lockCacheDir(ctx context.Context, query *CacheQuery) (*os.File, error) {
	dir, err := openCacheDir()
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNoCache, err)
	}
	const pause, tellAfter = 10 * time.Millisecond, 300
	tries := 0
	err = clock.Backoff{Delay: pause}.Retry(ctx, func(time.Duration) (bool, error) {
		err := syscall.Flock(int(dir.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
		if err == nil {
			return false, nil
		}
		tries++
		held := errors.Is(err, syscall.EWOULDBLOCK)
		if held && tries == tellAfter && query.Terminal {
			fmt.Fprintln(query.Stderr, "Waiting for your other \"kvctl get --backup\" command to finish.")
		}
		return held, errors.Join(ErrNoCache, err)
	})
	if err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	return dir, nil
}

// openCacheDir opens the user's private cache directory, creating it if necessary.
func openCacheDir() (*os.File, error) {
	parent := os.Getenv("XDG_RUNTIME_DIR")
	if info, err := os.Stat(parent); err != nil || !ownedByUser(info) { // after su, the variable still names the previous user's directory
		parent = os.TempDir()
	}
	path, err := filepath.Abs(filepath.Join(parent, fmt.Sprintf("kvd-cache-%d", os.Geteuid())))
	if err != nil {
		return nil, err
	}
	if err := os.Mkdir(path, 0o700); err != nil && !errors.Is(err, os.ErrExist) {
		return nil, err
	}
	dir, err := os.OpenFile(path, os.O_RDONLY|syscall.O_DIRECTORY|syscall.O_NOFOLLOW, 0)
	if err != nil {
		return nil, err
	}
	if info, err := dir.Stat(); err != nil || !ownedByUser(info) || info.Mode().Perm() != 0o700 {
		return nil, errors.Join(fmt.Errorf("%s is not private to this user", path), dir.Close())
	}
	return dir, nil
}

func ownedByUser(info os.FileInfo) bool { return int(info.Sys().(*syscall.Stat_t).Uid) == os.Geteuid() }

// startCache starts the server. It creates the listening socket itself, so that the caller can
// connect immediately.
func startCache(socket, target, keyFile string) error {
	if err := os.Remove(socket); err != nil && !errors.Is(err, os.ErrNotExist) { // left behind by an earlier server
		return err
	}
	listener, err := net.ListenUnix("unix", &net.UnixAddr{Name: socket, Net: "unix"})
	if err != nil {
		return err
	}
	listener.SetUnlinkOnClose(false)
	defer listener.Close() //nolint:errcheck // the server has its own descriptor
	file, err := listener.File()
	if err != nil {
		return err
	}
	defer file.Close()
	// The server outlives the calling script, so it must not inherit the script's locks and pipes.
	// Kernels before 5.11 do not support this call.
	_ = unix.CloseRange(3, math.MaxUint32, unix.CLOSE_RANGE_CLOEXEC)
	cmd := exec.Command("/proc/self/exe", "backup", "read", "--serve-cache", "--backup-key-file="+keyFile, "--", target)
	cmd.Args[0] = filepath.Base(os.Args[0])
	cmd.Stdin = file
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return err
	}
	return cmd.Process.Release()
}

// send sends the request and returns the response. It returns ErrNoCache if no server is listening
// or the server exits without replying.
func (q *cacheRequest) send(ctx context.Context, socket string, query *CacheQuery) ([]byte, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", socket)
	if err == nil {
		defer conn.Close()
		// closing the connection cancels the request in the server
		defer context.AfterFunc(ctx, func() { conn.Close() })()
		err = gob.NewEncoder(conn).Encode(q)
	}
	for replies := gob.NewDecoder(conn); err == nil; {
		var r cacheReply
		switch err = replies.Decode(&r); {
		case r.Done && r.Error != "":
			return nil, &CacheError{r.Code, r.Error}
		case r.Done:
			return r.Answer, nil
		case r.Step != "" && query.Progress != nil:
			query.Progress(r.Step, r.Made, r.Total)
		default:
			fmt.Fprintf(query.Stderr, "%s", r.Note)
		}
	}
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return nil, ErrNoCache
}
