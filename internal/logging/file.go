package logging

import (
	"fmt"
	"io"
	"os"

	"gopkg.in/natefinch/lumberjack.v2"
)

// Rotation specifies when a log file is rotated and which old files are retained.
type Rotation struct {
	MaxSize    int  `json:"maxsize"`    // in MiB; 0 means 100
	MaxAge     int  `json:"maxage"`     // in days; 0 means no limit
	MaxBackups int  `json:"maxbackups"` // number of files; 0 means no limit
	LocalTime  bool `json:"localtime"`  // use local time instead of UTC in file names
	Compress   bool `json:"compress"`
}

// outputFile is a log file that can be reopened by name after logrotate has moved it.
type outputFile interface {
	io.WriteCloser
	reopen() error
}

// openFile opens a log file, with rotation if rotation is not nil. etcd uses the same rotation
// library, so rotated files have the same names.
func openFile(name string, rotation *Rotation) (outputFile, error) {
	file := &appendedFile{name: name}
	if err := file.reopen(); err != nil { // fail now; the rotation library would fail only on the first write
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

// appendedFile is a log file without rotation. It is not safe for concurrent use.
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

// reopen closes the file. The next write opens it again.
func (f rotatedFile) reopen() error { return f.Close() }
