package lease

// An Observation says that a member has found a lease in its state. It lets a leader with a slow disk renew a lease
// whose grant its followers have applied before it. The zero value says nothing.
type Observation struct {
	Term  uint64 `json:"term"`  // of the last entry that the member had applied
	Index uint64 `json:"index"` // of that entry
	TTL   int64  `json:"ttl"`   // in seconds
}
