package bootstrap

import "context"

// AutoRejoinFile is the name of the file in which package autorejoin keeps its progress. It is next
// to RejoinFile.
const AutoRejoinFile = "kvd-auto-rejoin.json"

// Seeds returns the initial cluster, from the options or from DNS. The result is empty if the
// discovery service is used.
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
