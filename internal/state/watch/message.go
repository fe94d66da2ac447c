package watch

// Kind is the kind of a Message.
type Kind uint8

// The kinds of messages.
const (
	Created   Kind = iota // the watcher was created
	Events                // the watcher's next events
	Progress              // all watchers of the sink have received all events up to Revision
	Cancelled             // the watcher's last message
	Rejected              // a request to create a watcher was rejected; see Sink.Reject
)

// Message is one response to be sent to the client.
type Message struct {
	Kind      Kind
	Watcher   *Watcher // nil for Progress and Rejected
	Revision  int64    // revision for the response header; 0 if canceled by a compaction
	Compacted int64    // for Cancelled: the compacted revision, if the watcher needed an older one
	Reason    string   // for Rejected, and for Cancelled after an error
	Pieces    [][]byte // for Events: encoded WatchResponse.events fields; shared and read-only
	Count     int      // number of events in Pieces
	Bytes     int      // size of Pieces, or the nominal cost if Large is set
	Large     *Large   // for Events: replaces Pieces; nil unless Options.LargeBytes is set

	revisions int
	epoch     int       // Sink.epoch when the message was queued
	inline    [1][]byte // saves an allocation while Pieces has one element
}
