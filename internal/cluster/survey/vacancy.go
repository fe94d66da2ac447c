package survey

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"slices"
	"strconv"
	"time"

	"kvd/internal/lease"
	"kvd/internal/member"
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
//
// The first is that of kvd 1.10 and 1.11, whose autopilot therefore completes such a replacement.
// Their autopilot takes the second for a stale checksum, and deletes it.
type Record int64

const (
	spareBase Record = 1 << 30
	fieldBase Record = spareBase + 1<<32

	hostBits      = 22 // the lowest bits are a digest of the name of the removed voter
	spareBit      = 1 << hostBits
	tieBreakerBit = spareBit << 1
	votersShift   = hostBits + 2 // the remaining bits are Vacancy.Voters
)

// Phase is the progress of a recorded replacement. It follows from the record and the membership, so
// no step has to update the record.
type Phase uint8

// The phases.
const (
	None    Phase = iota // there is no record
	Pending              // the voter is about to be removed
	Open                 // the voter has been removed, and no other has taken its place
	Closed               // the place has been filled, or the voter has returned; the record can be deleted
)

// Vacancy describes the replacement of a voter: which role is missing, and who is to fill it.
type Vacancy struct {
	Phase      Phase
	Voters     int  // the number of voters before the removal; not set in the phase Closed
	TieBreaker bool // the missing voter is a tie-breaker
	ForSpare   bool // a spare is to fill it; otherwise the host of the removed voter is

	host uint32
}

// NewRecord returns the record of the replacement of a voter by a spare or by its own host.
func NewRecord(members Members, old Member, tieBreaker, forSpare bool) Record {
	voters := members.Without(old.ID).Voters()
	if forSpare && !tieBreaker {
		return SpareRecord(voters.IDs())
	}
	r := fieldBase + Record(len(voters)+1)<<votersShift + Record(digest(old.Name))
	if forSpare {
		r += spareBit
	}
	if tieBreaker {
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

func digest(name string) uint32 { return crc32.ChecksumIEEE([]byte(name)) % (1 << hostBits) }

// Vacancy returns the replacement that is in progress.
func (c Cluster) Vacancy() Vacancy {
	voters := c.Members.Voters()
	absent := voters.Where(func(m Member) bool { return !m.IsUp() })
	switch {
	case c.Record == 0:
		return c.unrecordedVacancy()
	case c.Record == SpareRecord(voters.IDs()):
		return Vacancy{Phase: Open, Voters: len(voters) + 1, ForSpare: true}
	case absent.Any(func(m Member) bool { return c.Record == SpareRecord(voters.Without(m.ID).IDs()) }):
		return Vacancy{Phase: Pending, Voters: len(voters), ForSpare: true}
	case c.Record < fieldBase:
		return Vacancy{Phase: Closed}
	}
	fields := c.Record - fieldBase
	v := Vacancy{
		Voters: int(fields >> votersShift), host: uint32(fields % (1 << hostBits)),
		TieBreaker: fields&tieBreakerBit != 0, ForSpare: fields&spareBit != 0,
	}
	switch {
	case len(voters) < v.Voters:
		v.Phase = Open
	case absent.Any(func(m Member) bool { return digest(m.Name) == v.host }):
		v.Phase = Pending
	default:
		return Vacancy{Phase: Closed}
	}
	return v
}

// unrecordedVacancy recognizes a replacement that kvd 1.10 or 1.11 has begun, by the ID of its learner.
func (c Cluster) unrecordedVacancy() Vacancy {
	for _, m := range c.Members {
		if origin, _ := OriginOf(m.Member); m.Learner && origin.Voter {
			return Vacancy{Phase: Open, Voters: len(c.Members.Voters()) + 1, TieBreaker: m.IsTieBreaker(), host: digest(m.Name)}
		}
	}
	return Vacancy{}
}

// Awaits reports whether the vacancy is open for the host with the given member name.
func (v Vacancy) Awaits(name string) bool {
	return v.Phase == Open && !v.ForSpare && v.host == digest(name)
}

// IsFilledBy reports whether m is the learner that is to fill the vacancy. A learner has no name until
// it has received the data, so any learner without a name may be that one.
func (v Vacancy) IsFilledBy(m Member) bool {
	return m.Learner && v.Phase == Open && !v.ForSpare && (!m.Started() || v.Awaits(m.Name))
}

// String completes the phrase "waiting for …", with the remedy for a replacement that cannot finish.
func (v Vacancy) String() string {
	who := "a rejoining host"
	if v.ForSpare {
		who = "a spare"
	}
	return fmt.Sprintf(`%s to take the place of a removed voter (if none will, remove its learner and run "kvctl lease revoke %x")`,
		who, int64(VacancyLease))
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

// TimeIn returns the time in an ID that Origin.ID has returned.
func TimeIn(id member.ID) time.Time { return time.Unix(int64(uint32(id)), 0) }

// OriginOf is the inverse of Origin.ID. It returns false for a member that was added in another way,
// or whose peer URLs have changed since.
func OriginOf(m member.Member) (Origin, bool) {
	for _, voter := range []bool{true, false} {
		if o := (Origin{TimeIn(m.ID), voter}); o.ID(m.PeerURLs) == m.ID {
			return o, true
		}
	}
	return Origin{}, false
}

// WantsVote reports whether m is a voter, or a learner that is to take the place of one.
func (c Cluster) WantsVote(m Member) bool {
	origin, _ := OriginOf(m.Member)
	return !m.Learner || origin.Voter || c.Vacancy().IsFilledBy(m)
}
