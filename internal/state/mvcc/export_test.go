package mvcc

import "kvd/internal/storage/store"

// Batch returns the batch that receives the rows of changes.
func (k *Keyspace) Batch() *store.Batch { return k.batch }
