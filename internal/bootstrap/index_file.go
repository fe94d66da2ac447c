package bootstrap

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"os"
	"syscall"
	"time"

	"kvd/internal/base/bounded"
	"kvd/internal/base/threshold"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// A member with many keys saves its key index at shutdown, so that the next start does not have to
// read and sort all rows. The file is used for one start, and only if the database file is
// unchanged since the shutdown. Its format is:
//
//	indexMagic │ fileState of the database │ length, run │ … │ entry, key sum │ CRC of all preceding bytes
//
// The file is not synced, because a torn write fails the CRC check. Numbers are big-endian. Lengths
// and the CRC have 32 bits, and all other numbers have 64.
const (
	indexMagic = "kvd index 1\n"
	// An index with fewer keys than this is rebuilt too quickly to be worth saving.
	defaultSaveIndexFrom = threshold.SaveIndexFrom
	indexTrailerBytes    = 8 + 8 + crc32.Size
)

// fileState returns a fingerprint that changes whenever the file is written, copied or moved. It
// returns nil if the file does not exist.
func fileState(path string) (state []byte) {
	info, err := os.Stat(path)
	if err != nil {
		return nil
	}
	stat := info.Sys().(*syscall.Stat_t)
	for _, n := range []uint64{stat.Ino, uint64(stat.Size), uint64(stat.Mtim.Nano()), uint64(stat.Ctim.Nano())} {
		state = binary.BigEndian.AppendUint64(state, n)
	}
	return state
}

// CloseAndSaveIndex is like Close, but also saves the key index if it is large enough. Everything
// in keys must already be flushed to the database.
func (m *Member) CloseAndSaveIndex(keys *mvcc.View) error {
	reader, err := m.Store.Read()
	if err != nil {
		return errors.Join(err, m.Close())
	}
	entry := reader.ConsistentIndex().Index
	err = errors.Join(reader.Close(), m.Log.Close(), m.Store.Close())
	if err == nil && keys.IndexedKeys() >= cmp.Or(m.saveIndexFrom, defaultSaveIndexFrom) {
		began := time.Now()
		if err := saveIndex(m.paths, entry, keys); err != nil {
			m.log.Warn("failed to save the key index; the next start will rebuild it from the database",
				"error", errors.Join(err, removeIndex(m.paths)))
		} else {
			m.log.Info("saved the index", "keys", keys.IndexedKeys(), "took", time.Since(began))
		}
	}
	return errors.Join(err, m.lock.Release())
}

func saveIndex(p Paths, entry uint64, keys *mvcc.View) (err error) {
	file, err := os.OpenFile(p.Index, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	crc := crc32.NewIEEE()
	out := io.MultiWriter(file, crc)
	if _, err := out.Write(append([]byte(indexMagic), fileState(p.Database)...)); err != nil {
		return err
	}
	sum, err := keys.SaveIndex(func(run []byte) error {
		if err := binary.Write(out, binary.BigEndian, uint32(len(run))); err != nil {
			return err
		}
		_, err := out.Write(run)
		return err
	})
	if err != nil {
		return err
	}
	if err := binary.Write(out, binary.BigEndian, []uint64{entry, uint64(sum)}); err != nil {
		return err
	}
	_, err = file.Write(crc.Sum(nil))
	return err
}

func removeIndex(p Paths) error {
	if err := os.Remove(p.Index); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

// takeSavedIndex deletes the saved index and returns its runs, or nil if it does not match the
// database. stateAtStart is the database's fileState from before it was opened.
func (m *Member) takeSavedIndex(stateAtStart []byte) [][]byte {
	data, err := bounded.ReadFileUpTo(m.paths.Index, m.Store.Size()) // An index is smaller than its database.
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	var runs [][]byte
	if err = errors.Join(err, removeIndex(m.paths)); err == nil {
		runs, err = parseIndex(data, stateAtStart, m.Store)
	}
	if err != nil {
		m.log.Info("the saved index is not used", "reason", err)
	}
	return runs
}

func parseIndex(data, stateAtStart []byte, file *store.File) (runs [][]byte, err error) {
	head := len(indexMagic) + len(stateAtStart)
	crcAt := len(data) - crc32.Size
	if len(data) < head+indexTrailerBytes || crc32.ChecksumIEEE(data[:crcAt]) != binary.BigEndian.Uint32(data[crcAt:]) {
		return nil, errors.New("it is incomplete or damaged")
	}
	if !bytes.HasPrefix(data, []byte(indexMagic)) {
		return nil, errors.New("another version has written it")
	}
	if stateAtStart == nil || !bytes.HasPrefix(data[len(indexMagic):], stateAtStart) {
		return nil, errors.New("the database was changed or copied since")
	}
	reader, err := file.Read()
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	rest := data[head : len(data)-indexTrailerBytes]
	trailer := data[len(data)-indexTrailerBytes:]
	entry := binary.BigEndian.Uint64(trailer)
	sum := store.KeySum(binary.BigEndian.Uint64(trailer[8:]))
	if entry != reader.ConsistentIndex().Index || sum != file.OpenedKeys() {
		return nil, errors.New("the database has other rows, as after a stop within a compaction")
	}
	for len(rest) > 0 {
		end := 4 + int(binary.BigEndian.Uint32(rest))
		runs = append(runs, rest[4:end])
		rest = rest[end:]
	}
	return runs, nil
}
