package units

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"kvd/internal/base/atomicfile"
)

// AllowBackupDirs lets the service write to the backup directories of a restored cluster. It replaces
// the drop-in that an earlier call wrote.
func (s Service) AllowBackupDirs(ctx context.Context, dirs []string) error {
	text := "# Written by \"kvd cluster recover\" for the backup of the restored cluster.\n[Service]\n"
	for _, dir := range dirs {
		text += "ReadWritePaths=" + strconv.Quote("-"+strings.ReplaceAll(dir, "%", "%%")) + "\n"
	}
	dropIns := filepath.Join(s.root+adminDir, s.unit()+".d")
	if err := os.MkdirAll(dropIns, 0o755); err != nil {
		return err
	}
	path := filepath.Join(dropIns, "restored-backup.conf")
	if err := atomicfile.Write(path, []byte(text), atomicfile.Options{Mode: 0o644}); err != nil {
		return fmt.Errorf("write the drop-in for the backup directory: %w", err)
	}
	_, err := Systemctl(ctx, "daemon-reload")
	return err
}
