// Package bounded reads whole files and streams up to a limit, so that a wrong or endless input causes
// an error instead of exhausting the memory. docs/reference/limits.md states the limits.
package bounded

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"

	"github.com/dustin/go-humanize"
)

// The limits are far above any real use.
const (
	ReplyBytes   = 64 << 10 // a password, or the reply to a prompt
	ConfigBytes  = 4 << 20  // a configuration file, whose parsed form is many times as large
	FileBytes    = 64 << 20 // any file without a limit of its own
	MessageBytes = 2 << 30  // the limit of protobuf, and so of any request or value
)

type tooLargeError struct{ Limit int64 }

func (e *tooLargeError) Error() string {
	return fmt.Sprintf("the input exceeds the limit of %s; check that it is the right one", humanize.IBytes(uint64(e.Limit)))
}

// IsTooLarge reports whether an input has exceeded its limit.
func IsTooLarge(err error) bool { return errors.As(err, new(*tooLargeError)) }

// NewReader returns a reader that fails if r has more than limit bytes. Unlike
// io.LimitReader, it never makes a part look like the whole.
func NewReader(r io.Reader, limit int64) io.Reader { return &reader{from: r, limit: limit} }

type reader struct {
	from        io.Reader
	limit, read int64
}

func (r *reader) Read(b []byte) (int, error) {
	left := r.limit - r.read
	if left < 0 {
		return 0, &tooLargeError{r.limit}
	}
	n, err := r.from.Read(b)
	r.read += int64(n)
	if r.read > r.limit {
		return int(left), &tooLargeError{r.limit}
	}
	return n, err
}

// ReadAll is like io.ReadAll, with a limit.
func ReadAll(r io.Reader, limit int64) ([]byte, error) { return io.ReadAll(NewReader(r, limit)) }

// ReadLine is like r.ReadString('\n'), with a limit.
func ReadLine(r *bufio.Reader, limit int64) (string, error) {
	var line strings.Builder
	for {
		part, err := r.ReadSlice('\n')
		if int64(line.Len()+len(part)) > limit {
			return "", &tooLargeError{limit}
		}
		line.Write(part)
		if !errors.Is(err, bufio.ErrBufferFull) {
			return line.String(), err
		}
	}
}

// ReadFile is like os.ReadFile, up to FileBytes.
func ReadFile(path string) ([]byte, error) { return ReadFileUpTo(path, FileBytes) }

// ReadConfig is like os.ReadFile, up to ConfigBytes.
func ReadConfig(path string) ([]byte, error) { return ReadFileUpTo(path, ConfigBytes) }

// ReadFileUpTo is like os.ReadFile, with a limit.
func ReadFileUpTo(path string, limit int64) ([]byte, error) { return readFile(os.Open, path, limit) }

// ReadFS is like fs.ReadFile, up to FileBytes.
func ReadFS(files fs.FS, name string) ([]byte, error) { return readFile(files.Open, name, FileBytes) }

// ReadIn is like root.ReadFile, up to FileBytes.
func ReadIn(root *os.Root, name string) ([]byte, error) { return readFile(root.Open, name, FileBytes) }

func readFile[F fs.File](open func(string) (F, error), path string, limit int64) ([]byte, error) {
	file, err := open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close() //nolint:errcheck // nothing was written
	var size int64     // Pipes, devices and the files in /proc report none.
	if info, err := file.Stat(); err == nil {
		size = info.Size()
	}
	if size > limit {
		return nil, fileTooLarge(path, limit)
	}
	content := bytes.NewBuffer(make([]byte, 0, size+bytes.MinRead))
	_, err = content.ReadFrom(NewReader(file, limit))
	if IsTooLarge(err) {
		return nil, fileTooLarge(path, limit)
	}
	return content.Bytes(), err
}

func fileTooLarge(path string, limit int64) error {
	return &fs.PathError{Op: "read", Path: path, Err: &tooLargeError{limit}}
}
