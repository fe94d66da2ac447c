package backup

// faultKind is a way in which a target differs from what was sent there. Metrics have it as a label.
type faultKind string

const (
	wiped           faultKind = "wiped"            // nothing is left that could be restored
	snapshotMissing faultKind = "snapshot-missing" // the newest snapshot is gone
	logGap          faultKind = "gap"              // entries behind it are gone
	secondWriter    faultKind = "second-writer"    // a copy of the cluster sends there, too
)
