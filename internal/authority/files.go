package authority

import "kvd/internal/datadir"

// Files are the data directory that holds a host's certificates, and the authority's keys.
type Files struct {
	datadir.Dir
	// Secret seals the authority's private keys; nil: they are written as they are.
	Secret []byte
}
