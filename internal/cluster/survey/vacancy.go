package survey

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"slices"
	"strconv"
	"time"

	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

// The leases that hold the cluster's records. They have no keys, so etcd and every version of kvd
// replicate them without knowing their meaning, and a grant is a test-and-set through the Raft log.
const (
	RestartLockLease lease.ID = 0x6b76642d626f6f74 // ASCII for "kvd-boot"
	VacancyLease     lease.ID = 0x6b76642d73776170 // ASCII for "kvd-swap"
)

// Record is the TTL of VacancyLease, in which a Vacancy is encoded, or 0 if there is no such lease.
// Every record is above 30 years, so the lease does not expire. There are two encodings:
//
//	spareBase + a checksum of the voters that remain   a spare replaces an ordinary voter
//	fieldBase + bit fields                             every other vacancy
type Record int64

const (
	spareBase Record = 1 << 30
	fieldBase Record = spareBase + 1<<32

	// The fields, from the lowest bit: a part of that checksum, a digest of the removed voter's name, and
	// two flags.
	votersBits    = 18
	hostBits      = 11
	spareBit      = 1 << (votersBits + hostBits)
	tieBreakerBit = spareBit << 1
)

// Phase is the progress of a recorded replacement. It follows from the record and the membership, so
// no step has to update the record.
type Phase uint8

// The phases.
const (
	None    Phase = iota // there is no record
	Pending              // the voter is about to be removed
	Open                 // the voter has been removed, and no other has taken its place
	Closed               // the voter has returned, or the voters have changed since; the record can be deleted
)

// Vacancy describes the replacement of a voter: which role is missing, and who is to fill it.
type Vacancy struct {
	Phase      Phase
	TieBreaker bool // the missing voter is a tie-breaker
	ForSpare   bool // a spare is to fill it; otherwise the host of the removed voter is

	host uint32
}

// NewRecord returns the record of the replacement of a voter by a spare or by its own host.
func NewRecord(members Members, old Member, tieBreaker, forSpare bool) Record {
	v := Vacancy{TieBreaker: tieBreaker, ForSpare: forSpare, host: nameDigest(old.Name)}
	return v.record(members.Without(old.ID).Voters())
}

// record returns the record of v, given the voters that remain.
func (v Vacancy) record(remaining Members) Record {
	checksum := SpareRecord(remaining.IDs())
	if v.ForSpare && !v.TieBreaker {
		return checksum
	}
	r := fieldBase + Record(v.host)<<votersBits + checksum%(1<<votersBits)
	if v.ForSpare {
		r += spareBit
	}
	if v.TieBreaker {
		r += tieBreakerBit
	}
	return r
}

// SpareRecord returns the record which says that a spare is to join the given voters.
func SpareRecord(remaining []member.ID) Record {
	var text []byte
	for _, id := range slices.Sorted(slices.Values(remaining)) {
		text = binary.BigEndian.AppendUint64(text, uint64(id))
	}
	return spareBase + Record(max(crc32.ChecksumIEEE(text), 1))
}

func nameDigest(name string) uint32 { return crc32.ChecksumIEEE([]byte(name)) % (1 << hostBits) }

// Vacancy returns the replacement that is in progress. A record holds only for the voters that it was
// made with, so it does not outlast a recovery, a restore, or an operator's own change of the voters.
func (c Cluster) Vacancy() Vacancy {
	if c.Record == 0 {
		return c.unrecordedVacancy()
	}
	v := Vacancy{ForSpare: true}
	if fields := c.Record - fieldBase; fields >= 0 {
		v = Vacancy{
			TieBreaker: fields&tieBreakerBit != 0,
			ForSpare:   fields&spareBit != 0,
			host:       uint32(fields >> votersBits % (1 << hostBits)),
		}
	}
	voters := c.Members.Voters()
	isLeaving := func(m Member) bool { return !m.IsUp() && v.record(voters.Without(m.ID)) == c.Record }
	switch {
	case v.record(voters) == c.Record:
		v.Phase = Open
	case voters.Any(isLeaving):
		v.Phase = Pending
	default:
		return Vacancy{Phase: Closed}
	}
	return v
}

// unrecordedVacancy recognizes a replacement by the ID of its learner, if it has left an even number of
// voters. The record is missing if an alarm prevented it, or if a later replacement has overwritten it.
func (c Cluster) unrecordedVacancy() Vacancy {
	isEven := len(c.Members.Voters())%2 == 0
	for _, m := range c.Members {
		if origin, _ := OriginOf(m.Member); m.Learner && origin.Voter && isEven {
			return Vacancy{Phase: Open, TieBreaker: m.IsTieBreaker(), host: nameDigest(m.Name)}
		}
	}
	return Vacancy{}
}

// Awaits reports whether the vacancy is open for the host with the given member name.
func (v Vacancy) Awaits(name string) bool {
	return v.Phase == Open && !v.ForSpare && v.host == nameDigest(name)
}

// MayAwait reports whether m may be the learner of the host that is to fill the vacancy. A learner has no
// name until it has received the data, so any learner without a name may be that one.
func (v Vacancy) MayAwait(m Member) bool {
	awaitsHost := v.Phase == Open && !v.ForSpare
	isJoining := m.Learner && !m.IsSpare()
	return awaitsHost && isJoining && (!m.Started() || v.Awaits(m.Name))
}

// String completes the phrase "waiting for …", with the remedy for a replacement that cannot finish.
func (v Vacancy) String() string {
	successor := "a rejoining host"
	if v.ForSpare {
		successor = "a spare"
	}
	return fmt.Sprintf(`%s to take the place of a removed voter (if none will, remove its learner and run "kvctl lease revoke %x")`,
		successor, int64(VacancyLease))
}

// Origin is the information that is encoded in the ID of a member that auto-rejoin has added. The
// membership has no room for another field, and the host may lose every file, so the ID is the only
// place where all members can find this information for as long as the member exists.
type Origin struct {
	At    time.Time // when the ID was chosen, in whole seconds
	Voter bool      // the member replaces a voter
}

// ID returns the member ID. Its lower half is the Unix time, and its upper half is a hash.
func (o Origin) ID(peerURLs []string) member.ID {
	seconds := uint32(o.At.Unix())
	hash := member.NewID(peerURLs, "auto-rejoin "+strconv.FormatUint(uint64(seconds), 10)+" "+strconv.FormatBool(o.Voter))
	return hash>>32<<32 | member.ID(seconds)
}

// OriginTime returns the time in an ID that Origin.ID has returned.
func OriginTime(id member.ID) time.Time { return time.Unix(int64(uint32(id)), 0) }

// OriginOf is the inverse of Origin.ID. It returns false for a member that was added in another way,
// or whose peer URLs have changed since.
func OriginOf(m member.Member) (Origin, bool) {
	for _, voter := range []bool{true, false} {
		if o := (Origin{OriginTime(m.ID), voter}); o.ID(m.PeerURLs) == m.ID {
			return o, true
		}
	}
	return Origin{}, false
}

// WantsVote reports whether m is a voter, or a learner that is to take the place of one.
func (c Cluster) WantsVote(m Member) bool {
	origin, _ := OriginOf(m.Member)
	return !m.Learner || origin.Voter || c.Vacancy().MayAwait(m)
}
