package systemd

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/coreos/go-systemd/v22/activation"
)

// The names that a socket unit may give its sockets with FileDescriptorName=.
const (
	SocketClient  = "client"  // clients: gRPC and HTTP/1
	SocketPeer    = "peer"    // other members
	SocketMetrics = "metrics" // metrics and health only
)

// Sockets are the sockets that systemd has opened for this process, by name. The caller must
// close them.
type Sockets map[string][]*os.File

// Inherit returns the sockets that systemd has passed to the process. It unsets the environment
// variables that describe them, so that child processes do not use them. An unknown name is an
// error, because clients could connect to that socket but would never get a response.
func Inherit() (Sockets, error) {
	files := activation.Files(true)
	sockets := Sockets{}
	var unknown []string
	for _, file := range files {
		name := file.Name()
		if !slices.Contains([]string{SocketClient, SocketPeer, SocketMetrics}, name) {
			unknown = append(unknown, fmt.Sprintf("%q (descriptor %d)", name, file.Fd()))
		}
		sockets[name] = append(sockets[name], file)
	}
	if len(unknown) > 0 {
		sockets.Close()
		return nil, fmt.Errorf("inherited sockets: unknown name %s; "+
			"set FileDescriptorName= in the socket unit to client, peer or metrics",
			strings.Join(unknown, ", "))
	}
	return sockets, nil
}

// Close closes all sockets. Some may be closed already.
func (s Sockets) Close() {
	for _, files := range s {
		for _, file := range files {
			file.Close() // closing twice is the only failure
		}
	}
}
