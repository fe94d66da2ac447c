package api

import (
	"context"

	"kvd/internal/state"
)

// meter measures the reads for one answer; it is an mvcc.Meter. One goroutine owns it.
type meter struct {
	ctx     context.Context
	memory  *reservation // nil: not counted
	visited int          // keys
}

func (c *core) newMeter(ctx context.Context) *meter {
	return &meter{ctx: ctx, memory: c.budget.reserve(ctx)}
}

// on returns the view whose reads m measures. A nil meter measures nothing.
func (m *meter) on(v *state.View) *state.View {
	if m == nil {
		return v
	}
	return v.WithMeter(m)
}

// Gathered takes memory from the budget.
func (m *meter) Gathered(bytes int) error {
	if m.memory == nil {
		return nil
	}
	return m.memory.add(bytes)
}

// Visited ends a big read whose caller has gone.
func (m *meter) Visited(keys int) error {
	if m.visited += keys; m.visited <= bigRange {
		return nil
	}
	return m.ctx.Err()
}
