package logging

import (
	"fmt"
	"io"
	"os"

	"gopkg.in/natefinch/lumberjack.v2"
)

// Rotation says when a log file is replaced, and which old files are kept.
type Rotation struct {
	MaxSize    int  `json:"maxsize"`    // MiB; 0: 100
	MaxAge     int  `json:"maxage"`     // days; 0: no limit
	MaxBackups int  `json:"maxbackups"` // files; 0: no limit
	LocalTime  bool `json:"localtime"`  // in the names of old files, instead of UTC
	Compress   bool `json:"compress"`
}

// outputFile is an output that can be opened again under its name, where logrotate
// has left another file, or none.
type outputFile interface {
	io.WriteCloser
	reopen() error
}

// openFile opens a file for the log. With rotation a new file replaces it when it is
// full; etcd uses the same library, so old files have the same names.
func openFile(name string, rotation *Rotation) (outputFile, error) {
	file := &appendedFile{name: name}
	if err := file.reopen(); err != nil { // also with rotation, which would find out at the first line
		return nil, fmt.Errorf("log-outputs: %w", err)
	}
	if rotation == nil {
		return file, nil
	}
	if err := file.Close(); err != nil {
		return nil, fmt.Errorf("log-outputs: %w", err)
	}
	return rotatedFile{&lumberjack.Logger{
		Filename: name, MaxSize: rotation.MaxSize, MaxAge: rotation.MaxAge, MaxBackups: rotation.MaxBackups,
		LocalTime: rotation.LocalTime, Compress: rotation.Compress,
	}}, nil
}

// appendedFile is a file that only grows. One goroutine uses it.
type appendedFile struct {
	*os.File
	name string
}

// reopen keeps the old file if no new one can be opened.
func (f *appendedFile) reopen() error {
	file, err := os.OpenFile(f.name, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o640)
	if err != nil {
		return err
	}
	old := f.File
	f.File = file
	if old == nil {
		return nil
	}
	return old.Close()
}

type rotatedFile struct{ *lumberjack.Logger }

// reopen closes the file; the next line opens it.
func (f rotatedFile) reopen() error { return f.Close() }
