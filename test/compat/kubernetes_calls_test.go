package compat

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"

	"kvd/test/oracle"
)

// apiServer calls a store as kube-apiserver 1.37 does, and notes the answers.
type apiServer struct {
	client *kubernetes.Client
	first  int64 // revision at which it begins; what is noted counts from there
	notes  []string
}

// checkKubernetesCalls sends all of kube-apiserver's requests to kvd as a user, and compares the responses
// with those from an etcd without authentication.
func checkKubernetesCalls(t *testing.T, user *clientv3.Client) {
	t.Helper()
	etcd := oracle.Start(t, oracle.Etcd(t), oracle.Options{}).Client()
	var notes [2][]string
	for i, c := range []*clientv3.Client{etcd, user} {
		ctx, cancel := context.WithTimeout(t.Context(), answerWithin)
		defer cancel()
		a := &apiServer{client: &kubernetes.Client{Client: c}}
		if err := a.play(ctx); err != nil {
			t.Fatalf("%s: %v, after %q", []string{"etcd", "kvd"}[i], err, a.notes)
		}
		notes[i] = a.notes
	}
	if !slices.Equal(notes[0], notes[1]) {
		t.Errorf("etcd: %q\nkvd:  %q", notes[0], notes[1])
	}
	// kube-apiserver is configured to leave compaction to the members, because only root may compact, as in
	// etcd.
	if _, err := user.Compact(t.Context(), 1); !errors.Is(err, rpctypes.ErrPermissionDenied) {
		t.Errorf("compaction: %v", err)
	}
}

func (a *apiServer) record(format string, args ...any) {
	a.notes = append(a.notes, fmt.Sprintf(format, args...))
}

func (a *apiServer) play(ctx context.Context) error {
	health, err := a.client.KV.Get(ctx, "/registry/health")
	if err != nil {
		return fmt.Errorf("health: %w", err)
	}
	a.first = health.Header.Revision
	status, err := a.client.Status(ctx, a.client.Endpoints()[0])
	if err != nil {
		return fmt.Errorf("status: %w", err)
	}
	a.record("version %s", status.Version) // by which it knows what the store can do
	for _, step := range []func(context.Context) error{a.writes, a.lists, a.watches, a.compacts} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

// writes changes objects, one of them an event, which ends with a lease.
func (a *apiServer) writes(ctx context.Context) error {
	lease, err := a.client.Grant(ctx, 3600)
	if err != nil {
		return fmt.Errorf("lease: %w", err)
	}
	for i := range 5 {
		r, err := a.client.OptimisticPut(ctx, fmt.Sprintf("/registry/pods/%d", i), []byte("a"), 0, kubernetes.PutOptions{})
		if err != nil {
			return fmt.Errorf("create: %w", err)
		}
		a.record("create %t %d", r.Succeeded, r.Revision-a.first)
	}
	event, err := a.client.OptimisticPut(ctx, "/registry/events/e", []byte("e"), 0, kubernetes.PutOptions{LeaseID: lease.ID})
	if err != nil {
		return fmt.Errorf("event: %w", err)
	}
	a.record("event %t", event.Succeeded)
	stale, err := a.client.OptimisticPut(ctx, "/registry/pods/0", []byte("b"), a.first, kubernetes.PutOptions{GetOnFailure: true})
	if err != nil {
		return fmt.Errorf("update: %w", err)
	}
	a.record("stale %t %s", stale.Succeeded, stale.KV.GetValue())
	gone, err := a.client.OptimisticDelete(ctx, "/registry/pods/0", stale.KV.GetModRevision(), kubernetes.DeleteOptions{GetOnFailure: true})
	if err != nil {
		return fmt.Errorf("delete: %w", err)
	}
	a.record("delete %t", gone.Succeeded)
	return nil
}

// lists reads by pages at one revision, counts, and reads by a stream.
func (a *apiServer) lists(ctx context.Context) error {
	o := kubernetes.ListOptions{Limit: 2}
	for more := true; more; {
		page, err := a.client.List(ctx, "/registry/pods/", o)
		if err != nil {
			return fmt.Errorf("list: %w", err)
		}
		o.Revision = page.Revision
		for _, kv := range page.Kvs {
			a.record("%s of %d", kv.Key, page.Count)
			o.Continue = string(kv.Key) + "\x00"
		}
		more = int64(len(page.Kvs)) < page.Count
	}
	count, err := a.client.Count(ctx, "/registry/pods/", kubernetes.CountOptions{})
	if err != nil {
		return fmt.Errorf("count: %w", err)
	}
	a.record("count %d", count)
	stream, err := a.client.GetStream(ctx, "/registry/pods/", clientv3.WithPrefix())
	if err != nil {
		return fmt.Errorf("stream: %w", err)
	}
	for part := range stream {
		if err := part.Err(); err != nil {
			return fmt.Errorf("stream: %w", err)
		}
		for _, kv := range part.RangeResponse.Kvs {
			a.record("streamed %s", kv.Key)
		}
	}
	return nil
}

// watches reads the past of all objects, and asks how far that is.
func (a *apiServer) watches(ctx context.Context) error {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	events := a.client.Watch(ctx, "/registry/pods/", clientv3.WithPrefix(), clientv3.WithRev(a.first+1), clientv3.WithPrevKV(), clientv3.WithProgressNotify())
	for seen := 0; seen < 6; {
		r := <-events
		if err := r.Err(); err != nil {
			return fmt.Errorf("watch: %w", err)
		}
		for _, e := range r.Events {
			a.record("%s %s", e.Type, e.Kv.Key)
			seen++
		}
	}
	if err := a.client.RequestProgress(ctx); err != nil {
		return fmt.Errorf("progress: %w", err)
	}
	r := <-events
	a.record("progress %t %d", r.IsProgressNotify(), r.Header.Revision-a.first)
	return r.Err()
}

// compacts does what goes before a compaction, with which API servers take turns.
func (a *apiServer) compacts(ctx context.Context) error {
	const key = "compact_rev_key"
	r, err := a.client.KV.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), "=", 0)).Then(clientv3.OpPut(key, "0")).Else(clientv3.OpGet(key)).Commit()
	if err != nil {
		return fmt.Errorf("turn: %w", err)
	}
	a.record("turn %t", r.Succeeded)
	return nil
}
