package robust

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// steppedClock replaces the function by which a process asks for the time. It asks the kernel, and
// adds seconds to the time of day; other clocks stay as they are.
var steppedClock = []byte{
	0xb8, 0xe4, 0, 0, 0, // mov eax, SYS_clock_gettime
	0x0f, 0x05, // syscall
	0x85, 0xff, // test edi, edi: is it CLOCK_REALTIME?
	0x75, 0x07, // jne over the next
	0x48, 0x81, 0x06, 0, 0, 0, 0, // add qword [rsi], seconds
	0xc3, // ret
}

// stepClock shifts the wall clock that a member sees. A time namespace cannot do that, and a static binary
// loads no library, so it works as a debugger does.
func stepClock(t *testing.T, m *oracle.Member, ahead time.Duration) {
	t.Helper()
	if runtime.GOARCH != "amd64" {
		t.Skip("the replaced function is for amd64")
	}
	process := filepath.Join("/proc", strconv.Itoa(m.Pid()))
	memory, err := os.OpenFile(filepath.Join(process, "mem"), os.O_RDWR, 0)
	if err != nil {
		t.Skipf("the member's memory cannot be written here: %v", err)
	}
	defer memory.Close()
	from, size := clockFunction(t, process, memory)
	code := bytes.Clone(steppedClock)
	binary.LittleEndian.PutUint32(code[len(code)-5:], uint32(int32(ahead/time.Second)))
	testkit.Eventually(t, "no thread asks for the time", func() bool {
		testkit.Must(t, m.Pause())
		defer m.Resume() // a test that needs it fails without
		if runsIn(t, process, from, from+size) {
			return false
		}
		if _, err := memory.WriteAt(code, int64(from)); err != nil {
			t.Skipf("the member's memory cannot be written here: %v", err)
		}
		return true
	})
}

// clockFunction returns the address of the function that reads the time in a process.
func clockFunction(t *testing.T, process string, memory *os.File) (from, size uint64) {
	t.Helper()
	maps := testkit.Value(os.ReadFile(filepath.Join(process, "maps")))(t)
	for line := range strings.Lines(string(maps)) {
		var begin, end uint64
		if _, err := fmt.Sscanf(line, "%x-%x", &begin, &end); err != nil || !strings.HasSuffix(strings.TrimSpace(line), "[vdso]") {
			continue
		}
		image := make([]byte, end-begin)
		testkit.Value(memory.ReadAt(image, int64(begin)))(t)
		library := testkit.Value(elf.NewFile(bytes.NewReader(image)))(t)
		symbols := testkit.Value(library.DynamicSymbols())(t)
		for _, s := range symbols {
			if s.Name == "__vdso_clock_gettime" && s.Size >= uint64(len(steppedClock)) {
				return begin + s.Value, s.Size
			}
		}
	}
	t.Skip("this kernel has no function that could be replaced")
	return 0, 0
}

// runsIn reports whether a thread of a paused process is between two addresses.
func runsIn(t *testing.T, process string, from, to uint64) bool {
	t.Helper()
	threads := testkit.Value(filepath.Glob(filepath.Join(process, "task", "*", "syscall")))(t)
	for _, thread := range threads {
		text, err := os.ReadFile(thread)
		if err != nil {
			return true // it ends, or runs on
		}
		fields := strings.Fields(string(text))
		at, err := strconv.ParseUint(strings.TrimPrefix(fields[len(fields)-1], "0x"), 16, 64)
		if err != nil || at >= from && at < to { // "running" is no number
			return true
		}
	}
	return false
}

// TestBackupSurvivesClockSteps sets the clock of the member that sends it forward and back.
func TestBackupSurvivesClockSteps(t *testing.T) {
	t.Parallel()
	kvd, target := oracle.Kvd(t), "file://"+t.TempDir()
	m := oracle.Start(t, kvd, oracle.Options{Args: append([]string{"--backup=" + target, "--backup-verify=false"}, slowElections...)})
	client := m.Client()
	type step struct {
		revision int64
		hash     keyHash
		at       time.Time // by the member's clock
	}
	var steps []step
	for _, ahead := range []time.Duration{0, time.Hour, -time.Hour, 0} {
		if ahead != 0 || len(steps) > 0 {
			stepClock(t, m, ahead)
		}
		put := testkit.Value(client.Put(t.Context(), "key", ahead.String()))(t)
		s := step{revision: put.Header.Revision}
		testkit.Eventually(t, "the backup has the change", func() bool {
			there, err := previewed(t, nil, target)
			s.at = there.Newest
			return err == nil && there.Revision == s.revision
		})
		if off := time.Until(s.at) - ahead; off.Abs() > 10*time.Minute {
			t.Fatalf("the clock was set %v ahead, and the backup is of %v", ahead, s.at)
		}
		hash := testkit.Value(client.HashKV(t.Context(), m.ClientURL, s.revision))(t)
		s.hash = keyHash{hash.Hash, hash.CompactRevision}
		steps = append(steps, s)
	}
	for _, s := range steps {
		if got := restoreAt(t, nil, target, s.revision); got != s.hash {
			t.Errorf("revision %d: %+v, the member answered %+v", s.revision, got, s.hash)
		}
	}
	// A time selects the last point at which the clock showed no later time.
	for at, want := range map[int]int{0: 2, 2: 2, 3: 3} {
		there, err := previewed(t, nil, target, "--at", steps[at].at.Format(time.RFC3339Nano))
		if err != nil || there.Revision != steps[want].revision {
			t.Errorf("--at the time of revision %d: %d, %v; want %d", steps[at].revision, there.Revision, err, steps[want].revision)
		}
	}
	if _, err := previewed(t, nil, target, "--at", steps[1].at.Format(time.RFC3339Nano)); err == nil || !strings.Contains(err.Error(), "the newest point in time before") {
		t.Errorf("%v, for a time that is to come", err)
	}
}
