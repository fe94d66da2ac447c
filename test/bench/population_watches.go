package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"

	"kvd/internal/base/clock"
)

// keyWatches are a watch for each key, on a hundred streams and ten connections.
type keyWatches struct {
	server     *process
	keys       space
	disconnect func()
	receivers  sync.WaitGroup
	events     atomic.Int64
	failure    atomic.Pointer[error]
}

func newKeyWatches(p *process, keys space) population {
	return &keyWatches{server: p, keys: keys, disconnect: func() {}}
}

func (w *keyWatches) arrive(ctx context.Context) error {
	const streams = 100
	conns, closeAll, err := dialMany(w.server.addr, 10)
	if err != nil {
		return err
	}
	w.disconnect = closeAll
	return inParallel(ctx, streams, len(conns), func(_ context.Context, i int) error { // the streams outlive this context
		stream, err := conns[i%len(conns)].NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, methodWatch)
		if err != nil {
			return err
		}
		if err := w.create(stream, i*w.keys.n/streams, (i+1)*w.keys.n/streams); err != nil {
			return err
		}
		w.receivers.Go(func() {
			err := w.receive(stream, -1)
			w.failure.CompareAndSwap(nil, &err)
		})
		return nil
	})
}

// create watches the keys from <= number < to, a hundred at a time.
func (w *keyWatches) create(stream grpc.ClientStream, from, to int) error {
	for from < to {
		n := min(100, to-from)
		for range n {
			if err := stream.SendMsg(&request{appendWatch(nil, w.keys.key(from), nil)}); err != nil {
				return err
			}
			from++
		}
		if err := w.receive(stream, n); err != nil {
			return err
		}
	}
	return nil
}

// receive counts events until so many watches are confirmed, or the stream ends.
func (w *keyWatches) receive(stream grpc.ClientStream, confirmations int) error {
	out := reply{keep: true}
	for confirmations != 0 {
		if err := stream.RecvMsg(&out); err != nil {
			return err
		}
		var canceled bool
		var reason []byte
		err := eachField(out.body, func(field protowire.Number, _ uint64, body []byte) {
			switch field {
			case 3:
				confirmations--
			case 4:
				canceled = true
			case 6:
				reason = body
			case 11:
				w.events.Add(1)
			}
		})
		if err != nil {
			return err
		}
		if canceled {
			return fmt.Errorf("the server cancelled a watch: %s", reason)
		}
	}
	return nil
}

// stay receives the events of the ordinary puts.
func (w *keyWatches) stay(ctx context.Context, d time.Duration) error {
	before := w.events.Load()
	if err := clock.Sleep(ctx, d); err != nil {
		return err
	}
	if n, err := w.watching(ctx); err != nil || n != w.keys.n {
		return errors.Join(fmt.Errorf("the server has %d watches of %d", n, w.keys.n), err)
	}
	return pollUntil(ctx, func() (bool, error) {
		if err := w.failure.Load(); err != nil {
			return false, *err
		}
		return w.events.Load() > before, nil
	})
}

func (w *keyWatches) watching(ctx context.Context) (int, error) {
	n, err := watchesAt(ctx, "http://"+w.server.addr+"/metrics")
	return int(n), err
}

func (w *keyWatches) leave(ctx context.Context) (time.Duration, error) {
	w.close()
	left := time.Now()
	err := pollUntil(ctx, func() (bool, error) {
		n, err := w.watching(ctx)
		return n == 0, err
	})
	return time.Since(left), err
}

func (w *keyWatches) close() {
	w.disconnect()
	w.receivers.Wait()
}
