package sync

import "runtime"

func beforeLock() { runtime.SimBeforeLock() }
