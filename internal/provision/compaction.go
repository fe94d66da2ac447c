package provision

import (
	"context"
	"fmt"
	"os"

	"kvd/internal/base/bounded"
	"kvd/internal/config"
)

const (
	// RetentionOption is the name of both the daemon option and the flag of "kvd cluster create".
	RetentionOption  = "auto-compaction-retention"
	modeOption       = "auto-compaction-mode"
	defaultRetention = "1h"
)

// checkRetention rejects a retention value that the member would reject at startup.
func checkRetention(value string) error {
	if value == "" {
		return nil
	}
	args := []string{"--config-file=" + os.DevNull, "--" + RetentionOption + "=" + value}
	if _, err := config.LoadForTools(args, nil, bounded.ReadConfig); err != nil {
		return fmt.Errorf("--%s: %q is not a valid retention period; use a duration such as 1h or 30m", RetentionOption, value)
	}
	return nil
}

// compactionSettings returns the retention that the flag requests, or else the default for an unused host
// that has none. The default never discards a history that clients may already rely on.
func (s setup) compactionSettings(isUnused bool) []config.Setting {
	setsCompaction := s.config.Given(RetentionOption) || s.config.Given(modeOption)
	switch {
	case s.options.Retention != "":
		return []config.Setting{{Name: RetentionOption, Value: s.options.Retention}}
	case isUnused && !setsCompaction:
		return []config.Setting{{Name: RetentionOption, Value: defaultRetention}}
	}
	return nil
}

// hasNoHistory reports whether the local member confirms that no key was ever written.
func (c creation) hasNoHistory(ctx context.Context) bool {
	revision, err := c.member.revision(ctx)
	return err == nil && revision == 1
}
