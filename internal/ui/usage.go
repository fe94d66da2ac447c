package ui

import (
	"context"

	"kvd/internal/api"
	"kvd/internal/api/usage"
	"kvd/internal/client/browse"
)

// showUsage returns this member's resource usage by caller.
func showUsage(ctx context.Context, v api.UIUser, _ struct{}) (usage.Report, error) {
	report, err := v.Usage(ctx)
	if err != nil {
		return report, errNoAdmin
	}
	for i, c := range report.Callers {
		report.Callers[i].User = browse.Escape(c.User)
	}
	return report, nil
}
