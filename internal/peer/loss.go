package peer

import "kvd/internal/member"

// Segments returns how many TCP segments the open streams to a member have sent, and how many of
// those were retransmissions.
func (t *Transport) Segments(id member.ID) (sent, retransmitted int64) {
	p := t.recipients.Load().peers[id]
	if p == nil {
		return 0, 0
	}
	for k := range p.outStreams {
		if link, open := p.outStreams[k].link(); open {
			s, r := link.Segments()
			sent, retransmitted = sent+int64(s), retransmitted+int64(r)
		}
	}
	return sent, retransmitted
}

// DiscardUnsent resets the streams to all members, so that the messages that are waiting in them are
// never delivered. The members open new streams.
func (t *Transport) DiscardUnsent() {
	for _, p := range t.recipients.Load().peers {
		for k := range p.outStreams {
			if link, open := p.outStreams[k].link(); open {
				link.Reset()
			}
		}
	}
}
