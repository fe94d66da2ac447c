package memlimit

import "golang.org/x/sys/unix"

// hugePages suspends transparent huge pages while the process is idle. Otherwise the kernel's
// khugepaged merges the pages around the remaining objects into huge pages, and within minutes makes
// most of the released memory resident again. A busy process keeps huge pages, because they make
// lookups in a large index cheaper. The zero value is ready to use.
type hugePages struct{ suspended bool }

// suspend disables huge pages, unless the operator has already done so or the kernel does not allow it.
func (p *hugePages) suspend() {
	if p.suspended {
		return
	}
	disabled, err := unix.PrctlRetInt(unix.PR_GET_THP_DISABLE, 0, 0, 0, 0)
	if err == nil && disabled == 0 {
		p.suspended = unix.Prctl(unix.PR_SET_THP_DISABLE, 1, 0, 0, 0) == nil
	}
}

// resume undoes suspend.
func (p *hugePages) resume() {
	if p.suspended {
		p.suspended = unix.Prctl(unix.PR_SET_THP_DISABLE, 0, 0, 0, 0) != nil
	}
}
