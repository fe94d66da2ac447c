package backup

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/klauspost/compress/zstd"

	"kvd/internal/backup/target"
	"kvd/internal/state"
	"kvd/internal/wal"
)

// session is a generation that this member goes on with.
type session struct {
	*stream
	generation string
	tail       *wal.Tail
	encoder    *zstd.Encoder

	sent     uint64 // the last entry at the target, or in waiting
	revision int64  // of the newest moment before it
	moments  []Moment
	waiting  *encodedPart // what the target has not taken yet
	last     wal.Encoded  // at sent
	lastTime time.Time    // of the newest part
	reached  time.Time    // the newest moment that the target has

	upload     *upload    // a snapshot on its way; nil: none
	uploadFrom time.Time  // when the next may begin, after one that failed
	snapshot   Part       // the newest there; its size is 0 if there is none
	logBytes   int64      // of the log parts behind it
	loose      looseParts // the newest parts of the log
	removal    *removal   // of old parts, under way; nil: none
	removeFrom time.Time  // when the next may begin
	proof      *proof     // that the backup can be restored, under way; nil: none
	proofFrom  time.Time  // when the next may begin
	provenAt   time.Time  // the newest moment that was restored to prove it; zero: none
	broken     bool       // the last proof failed
	mending    bool       // a snapshot is due because of that
	mendFrom   time.Time  // when the next such snapshot may be due
}

// encodedPart is a part that is ready to be sent.
type encodedPart struct {
	part Part
	body []byte

	term    uint64 // of the last entry
	bytes   int    // of the entries
	moments []Moment
}

// begin goes on where the newest generation ends, or begins another.
func (s *stream) begin(ctx context.Context) (*session, error) {
	if err := s.claim(ctx); err != nil {
		return nil, err
	}
	all, err := generationsAt(ctx, s.at)
	if err != nil {
		return nil, err
	}
	encoder, err := newEncoder()
	if err != nil {
		return nil, err
	}
	next := &session{stream: s, encoder: encoder}
	number := 1
	if len(all) > 0 {
		newest := all[0]
		number = newest.number + 1
		if err := newest.list(ctx, s.at); err != nil {
			return nil, err
		}
		reason, err := next.resume(ctx, &newest)
		if err != nil {
			return nil, err
		}
		if reason == "" {
			s.log.Info("this member sends the backup, and goes on with it", "generation", newest.Name, "behind", next.sent)
			return next, nil
		}
		s.log.Warn("the backup begins anew with a snapshot", "reason", reason)
	}
	next.generation = generationName(number, rand.Uint32()) //nolint:gosec // it tells names apart, and is no secret
	if err := next.beginUpload(ctx); err != nil {
		return nil, err
	}
	s.log.Info("this member sends the backup, from a snapshot on", "generation", next.generation, "behind", next.sent)
	return next, nil
}

func newEncoder() (*zstd.Encoder, error) {
	return zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithLowerEncoderMem(true))
}

// claim makes sure that the target is for this cluster.
func (s *stream) claim(ctx context.Context) error {
	machine := ""
	if s.member.Replica != nil {
		machine = machineOf(s.member.Replica.View().Members.Members())
	}
	return s.claimFor(ctx, machine)
}

// claimFor is claim for a cluster that has a machine for itself, or "".
func (s *stream) claimFor(ctx context.Context, machine string) error {
	id, err := identityAt(ctx, s.at)
	if errors.Is(err, target.ErrNotFound) {
		text, err := json.Marshal(identity{Format: format, Cluster: s.at.cluster, Machine: machine, Created: time.Now().UTC().Truncate(time.Second)})
		if err != nil {
			return err
		}
		text = append(text, '\n')
		if err := s.at.Create(ctx, identityName, bytes.NewReader(text), int64(len(text))); err != nil && !errors.Is(err, target.ErrExists) {
			return fmt.Errorf("write %s: %w", identityName, err)
		}
		id, err = identityAt(ctx, s.at) // another cluster may have been faster
		if err != nil {
			return err
		}
	} else if err != nil {
		return err
	}
	if id.Cluster != s.at.cluster {
		return fmt.Errorf("%s has the backups of cluster %s, and this is cluster %s: give each cluster a prefix of its own, also one that was restored from there: set backup to another place, like %s, and start the members again one by one",
			s.name, id.Cluster, s.at.cluster, target.Beside(s.url))
	}
	if machine != "" && id.Machine != "" && id.Machine != machine {
		return fmt.Errorf("%s has the backups of another machine's cluster, which has the same ID as this one, %s, as both have a member at localhost alone: give each a prefix of its own, also where a new machine has taken over the disk: set backup to another place, like %s, and start the member again",
			s.name, id.Cluster, target.Beside(s.url))
	}
	return nil
}

// resume goes on behind the last entry of a generation. If that cannot be, it returns the
// reason.
func (s *session) resume(ctx context.Context, g *Generation) (reason string, err error) {
	newest, ok := g.newest()
	if !ok {
		return "the last attempt did not come far", nil
	}
	part, err := s.at.openPart(ctx, newest)
	var damage *DamagedError
	if errors.As(err, &damage) {
		return err.Error(), nil
	}
	if key := (*KeyError)(nil); errors.As(err, &key) {
		return "encryption was switched on or off, or its key replaced", nil
	}
	if err != nil {
		return "", err
	}
	if err := part.close(); err != nil {
		return "", err
	}
	// Everything at the target was applied before it was listed. A leader that has been
	// confirmed since has it, too, unless the cluster was turned back.
	if err := s.member.Replica.Barrier(ctx); err != nil {
		return "", fmt.Errorf("ask whether this member still leads: %w", err)
	}
	view := s.member.Replica.View()
	if view.Applied < newest.Last {
		return fmt.Sprintf("the cluster was turned back to before entry %d, which is in the backup", newest.Last), nil
	}
	switch err := s.follow(newest.Last, view, part.same); {
	case errors.Is(err, errOther):
		return fmt.Sprintf("entry %d of the backup is another one than the cluster's", newest.Last), nil
	case errors.Is(err, wal.ErrMissing):
		return "the entries since its end are not in the log any more", nil
	case err != nil:
		return "", err
	}
	s.generation, s.revision, s.reached = g.Name, newest.Revision, newest.Time
	if err := s.resumeLog(ctx, g, newest, view); err != nil {
		return "", err
	}
	if n := len(g.Snapshots); n > 0 {
		s.snapshot = g.Snapshots[n-1]
		s.metrics.moment.Set(seconds(newest.Time))
	}
	if n := len(g.Proofs); n > 0 {
		s.provenAt = g.Proofs[n-1].Time
		s.metrics.proven.Set(seconds(s.provenAt))
	}
	for _, p := range g.Logs {
		if n := len(g.Snapshots); n > 0 && p.Last > g.Snapshots[n-1].Last {
			s.logBytes += p.Size
		}
	}
	return "", nil
}

var errOther = errors.New("it is another entry")

// follow begins to read the log behind an entry, which must be the expected one.
func (s *session) follow(index uint64, view *state.View, same func(wal.Encoded) bool) error {
	tail := s.member.Log.Tail(index)
	first, err := tail.Next(view.Applied, view.Term, 1)
	switch {
	case err != nil:
	case len(first) != 1 || first[0].Index != index:
		err = fmt.Errorf("%w: entry %d", wal.ErrMissing, index)
	case !same(first[0]):
		err = errOther
	}
	if err != nil {
		return errors.Join(err, tail.Close())
	}
	s.tail, s.sent = tail, index
	s.keepLast(first[0])
	s.delivered.Store(index)
	return nil
}

// keepLast keeps the last entry, which a tail gives for a moment.
func (s *session) keepLast(e wal.Encoded) {
	e.Bytes = bytes.Clone(e.Bytes)
	s.last = e
}

// note remembers which entry is the newest now.
func (s *session) note(now time.Time, view *state.View) {
	last := s.sent
	if n := len(s.moments); n > 0 {
		last = s.moments[n-1].Index
	}
	if view.Applied > last {
		if len(s.moments) == mostWaiting {
			s.moments = thin(s.moments, mostWaiting/2)
		}
		s.moments = append(s.moments, Moment{Time: now.UTC().Truncate(time.Millisecond), Index: view.Applied, Revision: view.Keys.Revision()})
	}
}

const (
	// mostWaiting is how many moments are remembered while the target is away: a day and a half.
	mostWaiting = 1 << 17
	// mostMoments is how many moments a part may have: its head is read as a whole.
	mostMoments = 1 << 12
)

// thin leaves out moments in between, if there are more than that. The last one stays.
func thin(all []Moment, most int) []Moment {
	if len(all) <= most {
		return all
	}
	left := make([]Moment, 0, most)
	for i := range most {
		left = append(left, all[(i+1)*len(all)/most-1])
	}
	return left
}

// sendLog sends all entries up to those of the view, which has been noted.
func (s *session) sendLog(ctx context.Context, view *state.View) error {
	pace := time.Duration(float64(s.options.PartBytes) / float64(s.options.SnapshotRate) * float64(time.Second))
	for begun := time.Now(); ; begun = time.Now() {
		behind := s.waiting != nil && s.sent < view.Applied
		if err := s.sendWaiting(ctx); err != nil {
			return err
		}
		if behind { // what an absent target lacks must not keep the member from its work
			select {
			case <-time.After(pace - time.Since(begun)):
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		if _, leads := s.leading(); !leads || s.sent >= view.Applied {
			return nil
		}
		all, err := s.tail.Next(view.Applied, view.Term, s.options.PartBytes)
		if err != nil {
			return err
		}
		if s.waiting, err = s.encode(all); err != nil {
			return err
		}
		s.sent = s.waiting.part.Last
	}
}

// sayIdle sends the last entry once more, with the time, if nothing has been written for long:
// else the backup could not tell an idle cluster from entries that were never sent.
func (s *session) sayIdle(ctx context.Context, view *state.View) (err error) {
	if s.sent != view.Applied || time.Since(s.lastTime) < s.options.IdleInterval {
		return nil
	}
	s.moments = append(s.moments, Moment{Time: time.Now().UTC().Truncate(time.Millisecond), Index: s.sent, Revision: view.Keys.Revision()})
	if s.waiting, err = s.encode([]wal.Encoded{s.last}); err != nil {
		return err
	}
	return s.sendWaiting(ctx)
}

// encode makes a part of entries, with the moments that lie in it.
func (s *session) encode(all []wal.Encoded) (*encodedPart, error) {
	last := all[len(all)-1]
	within := 0
	for within < len(s.moments) && s.moments[within].Index <= last.Index {
		within++
	}
	moments := s.moments[:within]
	// The end of a part that is cut for its size lies between two moments: it had been applied
	// at the later one, and its revision is at least that of the earlier one.
	end := s.moments[min(within, len(s.moments)-1)]
	if within > 0 {
		s.revision = moments[within-1].Revision
		if moments[within-1].Index == last.Index {
			end = moments[within-1]
		}
	}
	p := Part{Generation: s.generation, Kind: logPart, First: all[0].Index, Last: last.Index, Revision: s.revision, Time: end.Time}
	made, err := s.encodePart(p, all, moments)
	s.moments = append([]Moment(nil), s.moments[within:]...)
	s.keepLast(last)
	s.lastTime = time.Now()
	return made, err
}

// encodePart makes a part of the log with these entries and moments.
func (s *session) encodePart(p Part, all []wal.Encoded, moments []Moment) (*encodedPart, error) {
	last, key, size := all[len(all)-1], s.at.keys.first(), 0
	for _, e := range all {
		size += len(e.Bytes)
	}
	body, err := encodeLog(head{
		Cluster: s.at.cluster, Name: p.name(), Term: last.Term, Digest: digestOf(key, last.Bytes), Moments: thin(moments, mostMoments),
	}, key, all, s.encoder)
	p.Size = int64(len(body))
	return &encodedPart{part: p, body: body, term: last.Term, bytes: size, moments: moments}, err
}

// sendWaiting sends the part that waits. Repeating it is harmless: a name has one content.
func (s *session) sendWaiting(ctx context.Context) error {
	if s.waiting == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	p := s.waiting.part
	err := s.at.Create(ctx, p.name(), bytes.NewReader(s.waiting.body), p.Size)
	if err != nil && !errors.Is(err, target.ErrExists) {
		return fmt.Errorf("send %s: %w", p, err)
	}
	s.metrics.logs.Add(float64(p.Size))
	s.logBytes += p.Size
	s.reached = p.Time
	s.loose.add(s.waiting)
	s.waiting = nil
	s.delivered.Store(p.Last)
	return nil
}

// close lets go of the log, and gives up what is under way.
func (s *session) close() error {
	if s.proof != nil {
		s.proof.stop()
		<-s.proof.done
	}
	if s.removal != nil {
		s.removal.stop()
		<-s.removal.done
	}
	if s.upload != nil {
		s.upload.giveUp()
		<-s.upload.done
	}
	return errors.Join(s.encoder.Close(), s.tail.Close())
}
