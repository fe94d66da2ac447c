package bootstrap

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"kvd/internal/atomicfile"
)

// forcedFile lies in kvd's own directory while ForceNew has no effect any more.
const forcedFile = "forced"

// forceOnce switches ForceNew off if all starts since the one that has carried it out had
// it, too: it was left in the configuration. Members that were added since would be cut
// off by a mere restart, with all that they have acknowledged without this one.
func (o *Options) forceOnce() error {
	mark := filepath.Join(o.Paths().Own, forcedFile)
	_, err := os.Stat(mark)
	switch {
	case errors.Is(err, os.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("look whether force-new-cluster was carried out: %w", err)
	case !o.ForceNew:
		return errors.Join(os.Remove(mark), atomicfile.SyncDir(o.Paths().Own))
	}
	o.Logger.Warn("force-new-cluster was carried out by an earlier start and has no effect until there was one without it: take it out of the configuration", "path", mark)
	o.ForceNew = false
	return nil
}

// recordForced records that ForceNew has been carried out, if it was set.
func (o *Options) recordForced() error {
	if !o.ForceNew {
		return nil
	}
	if err := atomicfile.Write(filepath.Join(o.Paths().Own, forcedFile), nil, atomicfile.Options{}); err != nil {
		return fmt.Errorf("note that force-new-cluster was carried out: %w", err)
	}
	return nil
}

// Forced reports whether ForceNew has been carried out, and so has no effect while it stays set.
func (p Paths) Forced() bool {
	_, err := os.Stat(filepath.Join(p.Own, forcedFile))
	return err == nil
}
