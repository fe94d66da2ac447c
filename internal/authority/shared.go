package authority

// SharedFile lies in TLSDirectory, and says by being there that hosts which join take over this member's
// settings of automatic compaction. Without it they take none: whoever adds such a line to each
// host's configuration by script would have it twice.
const SharedFile = "shared-settings"
