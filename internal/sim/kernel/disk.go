package kernel

import (
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

const (
	pageBytes   = 4096
	sectorBytes = 512
	diskBytes   = 100 << 30

	// Linux writes changes back without a sync after these times.
	journalInterval   = 5 * time.Second
	writebackInterval = 30 * time.Second
)

// Disk is a file system in memory, which behaves like ext4 when it loses power.
//
// Changes to directories are journaled, so they reach the disk in order. A sync commits all of them if
// it has to write metadata. A file's data and size are durable only after a sync of that file. Until
// then, each sector may or may not survive.
type Disk struct {
	// Latency is the average duration of a sync.
	Latency time.Duration
	// Spikes is the longest extra delay of an occasional sync.
	Spikes time.Duration
	// Hung, Full and Failing count faults. A hung disk blocks all writes and syncs. A full one rejects
	// whatever needs more space. On a failing one, some writes and syncs return EIO.
	Hung, Full, Failing int
	// Strict lets only the sync of a directory commit the journal, which is all that POSIX promises.
	Strict bool
	// Shared marks network storage, which survives the power cut of a host.
	Shared bool

	kernel   *Kernel
	device   uint64
	root     *inode
	journal  []*directoryChange // not yet committed
	volatile bool               // the disk is in memory, so nothing on it needs a sync
}

// A directoryChange is one atomic operation on directories.
type directoryChange struct {
	at   time.Duration
	undo func()
}

// NewDisk returns an empty disk.
func (k *Kernel) NewDisk() *Disk {
	d := &Disk{kernel: k, device: uint64(k.newID())}
	d.root = d.newInode(unix.S_IFDIR | 0o755)
	return d
}

// Snapshot returns a copy of the disk, as it would be after a power cut.
func (d *Disk) Snapshot() *Disk {
	snapshot := d.kernel.NewDisk()
	snapshot.Latency = d.Latency
	snapshot.Strict = d.Strict
	snapshot.root = d.root.copyTo(snapshot)
	snapshot.root.losePower()
	return snapshot
}

func (d *Disk) losePower() {
	kept := rand.N(len(d.journal) + 1)
	for _, change := range slices.Backward(d.journal[kept:]) {
		if d.kernel.Now()-change.at < journalInterval {
			change.undo()
		}
	}
	d.journal = nil
	d.root.losePower()
}

// awaitWritable blocks while the disk is hung.
func (d *Disk) awaitWritable() {
	for d.Hung > 0 {
		time.Sleep(20 * time.Millisecond)
	}
}

// An entryChange makes a name refer to node, or removes the name if node is nil.
type entryChange struct {
	dir  *inode
	name string
	node *inode
}

// changeEntries applies changes, and journals them as one operation.
func (d *Disk) changeEntries(changes ...entryChange) {
	var reverse []entryChange
	for _, c := range changes {
		reverse = append(reverse, entryChange{c.dir, c.name, c.dir.entries[c.name]})
		c.dir.setEntry(c.name, c.node)
		if c.node != nil {
			c.node.named = d.kernel.newID()
		}
	}
	d.journal = append(d.journal, &directoryChange{d.kernel.Now(), func() {
		for _, c := range slices.Backward(reverse) {
			c.dir.setEntry(c.name, c.node)
		}
	}})
}

// An inode is a file, directory, symbolic link or socket.
type inode struct {
	disk     *Disk
	number   uint64
	mode     uint32
	uid, gid uint32
	links    int
	parent   *inode // the directory of the latest link; nil for the root of a disk
	name     string // in parent
	// named and synced order the latest link and the start of the latest successful sync. They are
	// values of Kernel.newID.
	named, synced int
	modified      time.Time
	entries       map[string]*inode
	data          content           // for a symbolic link, its target
	flocks        map[*openFile]int // LOCK_SH or LOCK_EX, by holder
	locker        *openFile         // holds the open file description lock
}

func (d *Disk) newInode(mode uint32) *inode {
	node := &inode{disk: d, number: uint64(d.kernel.newID()), mode: mode, modified: time.Now()}
	node.data.kernel = d.kernel
	if node.is(unix.S_IFDIR) {
		node.entries = map[string]*inode{}
	}
	return node
}

func (n *inode) is(format uint32) bool { return n.mode&unix.S_IFMT == format }

func (n *inode) setEntry(name string, node *inode) {
	if old := n.entries[name]; old != nil {
		old.links--
		delete(n.entries, name)
	}
	if node != nil {
		node.links++
		node.parent = n
		node.name = name
		n.entries[name] = node
	}
	n.modified = time.Now()
}

func (n *inode) stat() unix.Stat_t {
	modified := unix.NsecToTimespec(n.modified.UnixNano())
	info := unix.Stat_t{
		Dev: n.disk.device, Ino: n.number, Mode: n.mode, Uid: n.uid, Gid: n.gid,
		Size: n.data.size, Blksize: pageBytes, Blocks: n.data.size / sectorBytes,
		Atim: modified, Mtim: modified, Ctim: modified,
	}
	setInteger(&info.Nlink, n.links)
	return info
}

// setInteger sets a field whose type depends on the architecture.
func setInteger[T uint32 | uint64](field *T, value int) { *field = T(value) }

func (n *inode) copyTo(disk *Disk) *inode {
	twin := disk.newInode(n.mode)
	twin.number = n.number
	twin.uid = n.uid
	twin.gid = n.gid
	twin.data = n.data.clone()
	for name, child := range n.entries {
		twin.setEntry(name, child.copyTo(disk))
	}
	twin.modified = n.modified
	return twin
}

func (n *inode) losePower() {
	n.data.losePower()
	n.named = 0
	for _, child := range n.entries {
		child.losePower()
	}
}

// File gives the simulation read access to a file or directory. It keeps its identity when it is
// renamed, and can be a map key.
type File struct{ node *inode }

// Name returns the name of the file in its directory.
func (f File) Name() string { return f.node.name }

// Unsynced returns what a power cut could still lose of a file, or of a directory and everything in it.
// It returns "" if that is nothing. Unlike a simulated power cut, it relies only on what POSIX promises.
func (f File) Unsynced() string {
	if !f.node.data.isSynced() && !f.node.disk.volatile {
		return "the content of " + f.Name()
	}
	for _, entry := range f.Entries() {
		if !entry.HasDurableName() {
			return "the name of " + entry.Name()
		}
		if unsynced := entry.Unsynced(); unsynced != "" {
			return unsynced
		}
	}
	return ""
}

// HasDurableName reports whether the file's directory has been synced since the file got its name.
func (f File) HasDurableName() bool {
	return f.node.parent == nil || f.node.named <= f.node.parent.synced || f.node.disk.volatile
}

// Exists reports whether the file still has its name.
func (f File) Exists() bool {
	parent := f.node.parent
	return parent == nil || parent.entries[f.Name()] == f.node && File{parent}.Exists()
}

// Backdate makes the file look older.
func (f File) Backdate(by time.Duration) { f.node.modified = f.node.modified.Add(-by) }

// Size returns the size in bytes.
func (f File) Size() int64 { return f.node.data.size }

// Read returns up to n bytes from offset, whether or not they are durable.
func (f File) Read(offset, n int64) []byte {
	data := make([]byte, max(0, min(n, f.Size()-offset)))
	f.node.data.readAt(data, offset)
	return data
}

// Entries returns the files of a directory, ordered by name.
func (f File) Entries() []File {
	var files []File
	for _, name := range slices.Sorted(maps.Keys(f.node.entries)) {
		files = append(files, File{f.node.entries[name]})
	}
	return files
}
