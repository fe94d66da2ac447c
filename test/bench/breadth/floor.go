package main

import (
	"crypto/sha256"
	"errors"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"time"

	"golang.org/x/crypto/bcrypt"
	"golang.org/x/sys/unix"
)

// work is what any implementation must do in a turn. The transports count most of it, and a row adds the rest.
type work struct {
	requests, requestBytes   int
	responses, responseBytes int
	syncs                    int // of the log, at each member; together they write requestBytes
	fileBytes                int // written to a new file, and synced
	hashedBytes              int // with SHA-256
	passwords                int // hashed with bcrypt
	processes                int // started
}

func (w *work) add(more work) {
	w.requests += more.requests
	w.requestBytes += more.requestBytes
	w.responses += more.responses
	w.responseBytes += more.responseBytes
	w.syncs += more.syncs
	w.fileBytes += more.fileBytes
	w.hashedBytes += more.hashedBytes
	w.passwords += more.passwords
	w.processes += more.processes
}

// floorOf does the work with nothing around it, and returns the CPU time of each part by name.
func (t *turn) floorOf(w work) map[string]time.Duration {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	buffer := make([]byte, 1<<20)
	floor := map[string]time.Duration{
		"bcrypt": t.threadCPU(func() {
			for range w.passwords {
				_, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.DefaultCost)
				t.must(err)
			}
		}),
		"SHA-256": t.threadCPU(func() { t.must(writeBytes(sha256.New(), buffer, w.hashedBytes)) }),
		"send":    t.exchange(buffer, w),
		"sync":    t.syncFile(buffer, w.syncs, w.requestBytes) * time.Duration(t.site.members),
	}
	floor["sync"] += t.syncFile(buffer, min(w.fileBytes, 1), w.fileBytes)
	for range w.processes {
		cmd := exec.CommandContext(t.ctx, "true")
		t.must(cmd.Run())
		floor["process"] += cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	}
	return floor
}

// threadCPU returns the CPU time of do. The goroutine must be locked to its thread.
func (t *turn) threadCPU(do func()) time.Duration {
	var before, after unix.Timespec
	t.must(unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &before))
	do()
	t.must(unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &after))
	return time.Duration(after.Nano() - before.Nano())
}

func writeBytes(to io.Writer, buffer []byte, n int) (err error) {
	for ; n > 0 && err == nil; n -= len(buffer) {
		_, err = to.Write(buffer[:min(n, len(buffer))])
	}
	return err
}

func readBytes(from io.Reader, buffer []byte, n int) (err error) {
	for ; n > 0 && err == nil; n -= len(buffer) {
		_, err = io.ReadFull(from, buffer[:min(n, len(buffer))])
	}
	return err
}

// syncFile writes size bytes to a preallocated file, in parts that are each synced.
func (t *turn) syncFile(buffer []byte, parts, size int) time.Duration {
	if parts <= 0 {
		return 0
	}
	f, err := os.Create(filepath.Join(t.dir, "floor"))
	t.must(err)
	defer f.Close()
	part := size/parts + 1
	t.must(unix.Fallocate(int(f.Fd()), 0, 0, int64(part*parts)))
	return t.threadCPU(func() {
		for range parts {
			t.must(errors.Join(writeBytes(f, buffer, part), unix.Fdatasync(int(f.Fd()))))
		}
	})
}

// exchange returns the CPU time of a server that only reads the requests from a loopback connection, and writes the responses.
func (t *turn) exchange(buffer []byte, w work) time.Duration {
	if w.responses == 0 {
		return 0
	}
	requests := max(w.requests, 1)
	responses := max(w.responses/requests, 1) // to each request
	in, out := w.requestBytes/requests+1, w.responseBytes/(requests*responses)+1

	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	t.must(err)
	defer listener.Close() //nolint:errcheck // it carries no data
	client, err := net.Dial("tcp", listener.Addr().String())
	t.must(err)
	go func() {
		defer client.Close() // After an error, this fails the server too.
		own := make([]byte, len(buffer))
		for range requests {
			if errors.Join(writeBytes(client, own, in), readBytes(client, own, responses*out)) != nil {
				return
			}
		}
	}()
	conn, err := listener.AcceptTCP()
	t.must(err)
	defer conn.Close()
	server, err := conn.File()
	t.must(err)
	defer server.Close()
	t.must(unix.SetNonblock(int(server.Fd()), false)) // All of the work then happens on this thread.
	return t.threadCPU(func() {
		for range requests {
			t.must(readBytes(server, buffer, in))
			for range responses {
				t.must(writeBytes(server, buffer, out))
			}
		}
	})
}
