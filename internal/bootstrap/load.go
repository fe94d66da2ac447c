package bootstrap

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"time"

	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// loadMachine loads the state machine from the database. stateAtStart is the database's fileState
// from before it was opened.
func (m *Member) loadMachine(ctx context.Context, o *Options, stateAtStart []byte) (err error) {
	o.Progress("reading the key index")
	m.machine = o.Machine
	m.log = o.Logger
	m.machine.Keys.Workers = mvcc.Workers{Count: runtime.GOMAXPROCS(0), Run: inParallel}
	m.Machine, err = m.load(ctx, m.Store.Read, m.takeSavedIndex(stateAtStart))
	if err != nil {
		return err
	}
	if err := m.Store.DropCache(); err != nil {
		o.Logger.Debug("failed to evict the database from memory", "error", err)
	}
	return nil
}

// Load loads a state machine from a database, for which the open callback returns readers. The
// database is either this member's or one that is about to replace it. The key index, by far the
// largest part, is read with one goroutine per core.
func (m *Member) Load(ctx context.Context, open func() (store.Reader, error)) (*state.Machine, error) {
	return m.load(ctx, open, nil)
}

// load is like Load, but uses the runs of a saved index if saved is not nil.
func (m *Member) load(ctx context.Context, open func() (store.Reader, error), saved [][]byte) (_ *state.Machine, err error) {
	began := time.Now()
	workers := m.machine.Keys.Workers
	var index *mvcc.LoadedIndex
	if saved != nil {
		index = mvcc.LoadSavedIndex(m.machine.Keys, saved, workers)
	} else if index, err = mvcc.ReadIndex(m.machine.Keys, open, workers); err != nil {
		return nil, fmt.Errorf("read the database: %w", err)
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	reader, err := open()
	if err != nil {
		return nil, fmt.Errorf("read the database: %w", err)
	}
	defer reader.Close()
	machine, err := state.Load(reader, m.Store.Read, m.machine, index)
	if err != nil {
		return nil, fmt.Errorf("read the database: %w", err)
	}
	m.log.Info("read the database", "revision", machine.Revision(), "keys", machine.View().Keys.IndexedKeys(),
		"applied", reader.ConsistentIndex().Index, "saved-index", saved != nil, "took", time.Since(began))
	return machine, nil
}

func inParallel(n int, work func(i int)) {
	var working sync.WaitGroup
	for i := range n {
		working.Go(func() { work(i) })
	}
	working.Wait()
}
