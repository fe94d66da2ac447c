package bootstrap

import (
	"context"
	"os"
	"slices"
	"time"

	"kvd/internal/vfs"
)

// AutoRejoinFile is the name of the file in which package autorejoin keeps its progress. It is next
// to RejoinFile.
const AutoRejoinFile = "kvd-auto-rejoin.json"

// Seeds returns the initial cluster, from the options or from DNS. It is empty with discovery.
func (o *Options) Seeds(ctx context.Context) ([]Seed, error) {
	complete := *o
	complete.complete()
	switch {
	case len(o.Discovery.Endpoints) > 0:
		return nil, nil
	case o.SRV.Domain != "":
		return complete.srvFinder().seeds(ctx)
	}
	return o.Cluster, nil
}

// AsideSuffix returns a suffix for SetAside. It names the first second, starting at now, that no
// earlier run has used.
func (r *OldMember) AsideSuffix(now time.Time) string {
	for ; ; now = now.Add(time.Second) {
		suffix := asideMark + now.UTC().Format("20060102T150405Z")
		used, _ := vfs.Glob(r.member + suffix + "*") // If this fails, the rename reports the cause.
		if len(used) == 0 && !slices.ContainsFunc(r.Paths, func(path string) bool {
			_, err := os.Lstat(r.Aside(path, suffix))
			return err == nil
		}) {
			return suffix
		}
	}
}
