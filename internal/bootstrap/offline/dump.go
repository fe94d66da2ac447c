package offline

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// Dump selects the WAL records to show.
type Dump struct {
	Dir   string   // the WAL directory
	First uint64   // index of the first entry
	Last  uint64   // index of the last entry; 0 means no limit
	Types []string // values of Line.Type or Line.Request to show; empty means all
	All   bool     // also show records that are not entries
	Full  bool     // do not truncate long keys and values
}

// Line is one WAL record in readable form.
type Line struct {
	File   string `json:"file"`
	Offset int64  `json:"offset"`
	Kind   string `json:"kind"` // entry, state, snapshot, metadata, crc
	Term   uint64 `json:"term,omitempty"`
	Index  uint64 `json:"index,omitempty"`
	Type   string `json:"type,omitempty"` // for an entry: norm or conf
	// for a norm entry: put, txn and so on, or v2 for a request of etcd's v2 API
	Request string `json:"request,omitempty"`
	Text    string `json:"text"`
	// Error is the reason why an entry cannot be decoded.
	Error string `json:"fault,omitempty"`
}

// Run calls visit for each selected record, in order. Passwords are redacted. If the WAL is
// damaged, Run visits the records before the damage and then returns an error.
func (d *Dump) Run(visit func(Line) error) error {
	release, err := wal.Lock(d.Dir)
	if errors.Is(err, vfs.ErrLocked) {
		return fmt.Errorf("%w: another process is writing to the WAL in %s; stop it first", datadir.ErrHeld, d.Dir)
	}
	if err != nil {
		return err
	}
	defer release() //nolint:errcheck // nothing was written
	return wal.Dump(d.Dir, func(r wal.Record) error {
		line, show := d.line(&r)
		if !show {
			return nil
		}
		return visit(line)
	})
}

func (d *Dump) line(r *wal.Record) (l Line, show bool) {
	l = Line{File: r.File, Offset: r.Offset, Kind: r.Kind.String()}
	switch r.Kind {
	case wal.KindEntry:
		l.Term = r.Entry.GetTerm()
		l.Index = r.Entry.GetIndex()
		if l.Index < d.First || d.Last > 0 && l.Index > d.Last {
			return l, false
		}
		d.entry(&l, r.Entry)
		return l, len(d.Types) == 0 || slices.Contains(d.Types, l.Type) || slices.Contains(d.Types, l.Request)
	case wal.KindState:
		l.Term = r.State.Term
		l.Text = fmt.Sprintf("vote=%s commit=%d", member.ID(r.State.Vote), r.State.Commit)
	case wal.KindSnapshot:
		l.Term = r.Snapshot.Term
		l.Index = r.Snapshot.Index
		l.Text = confText(r.Snapshot.ConfState)
	case wal.KindMetadata:
		l.Text = fmt.Sprintf("member=%s cluster=%s", member.ID(r.Identity.Member), member.ClusterID(r.Identity.Cluster))
	case wal.KindCRC:
		l.Text = fmt.Sprintf("crc=%08x", r.CRC)
	}
	return l, d.All
}

func confText(conf *raftpb.ConfState) string {
	var b strings.Builder
	for _, group := range []struct {
		name string
		ids  []uint64
	}{{"voters", conf.GetVoters()}, {"learners", conf.GetLearners()}} {
		if len(group.ids) == 0 {
			continue
		}
		var ids []string
		for _, id := range group.ids {
			ids = append(ids, member.ID(id).String())
		}
		fmt.Fprintf(&b, " %s=%s", group.name, strings.Join(ids, ","))
	}
	return strings.TrimPrefix(b.String(), " ")
}

// entry decodes an entry into l.
func (d *Dump) entry(l *Line, e *raftpb.Entry) {
	switch e.GetType() {
	case raftpb.EntryNormal:
		l.Type = "norm"
		if len(e.GetData()) == 0 {
			return // the empty entry that starts a leader's term
		}
		r, legacy, err := state.Decode(e.GetData())
		if err != nil {
			l.Error = err.Error()
			return
		}
		t := formatter{maxBytes: d.maxBytes()}
		if legacy != nil {
			l.Request = "v2"
			l.Text = t.legacy(legacy)
			return
		}
		l.Request = requestName(r.ProtoReflect())
		l.Text = t.message(r.ProtoReflect())
	case raftpb.EntryConfChange:
		l.Type = "conf"
		cc := &raftpb.ConfChange{}
		if err := proto.Unmarshal(e.GetData(), cc); err != nil {
			l.Error = err.Error()
			return
		}
		l.Text = changeText(cc)
		if _, err := member.ParseChange(cc); err != nil {
			l.Error = err.Error()
		}
	default:
		l.Type = e.GetType().String()
		l.Error = "members never write entries of this type"
	}
}

// maxBytes returns the length at which keys and values are truncated.
func (d *Dump) maxBytes() int {
	if d.Full {
		return math.MaxInt
	}
	return 64
}

func changeText(cc *raftpb.ConfChange) string {
	text := fmt.Sprintf("method=%v id=%s", cc.GetType(), member.ID(cc.GetNodeId()))
	if cc.GetId() != 0 {
		text += fmt.Sprintf(" request=%016x", cc.GetId())
	}
	if len(cc.GetContext()) > 0 {
		text += " context=" + strings.ToValidUTF8(string(cc.GetContext()), "\uFFFD")
	}
	return text
}

// formatter formats a protobuf message on one line, with its fields in declaration order.
type formatter struct {
	maxBytes int // length at which keys and values are truncated
}

// secretFields lists the fields that must not appear in a terminal or a bug report.
var secretFields = []protoreflect.Name{"password", "hashed_password", "hashedPassword", "simple_token"}

// requestName returns the name of the request field that is set, such as put, txn or lease_grant.
func requestName(m protoreflect.Message) string {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		if f.Kind() == protoreflect.MessageKind && f.Name() != "header" && m.Has(f) {
			return string(f.Name())
		}
	}
	return ""
}

func (f formatter) message(m protoreflect.Message) string {
	fields := m.Descriptor().Fields()
	var words []string
	for i := range fields.Len() {
		field := fields.Get(i)
		if !m.Has(field) {
			continue
		}
		value := m.Get(field)
		switch {
		case field.IsList():
			list := value.List()
			all := make([]string, 0, list.Len())
			for j := range list.Len() {
				all = append(all, f.value(field, list.Get(j)))
			}
			words = append(words, fmt.Sprintf("%s:[%s]", field.Name(), strings.Join(all, " ")))
		case slices.Contains(secretFields, field.Name()):
			words = append(words, fmt.Sprintf("%s:<not shown>", field.Name()))
		default:
			words = append(words, fmt.Sprintf("%s:%s", field.Name(), f.value(field, value)))
		}
	}
	return strings.Join(words, " ")
}

// legacy formats a v2 API request in the same style as message.
func (f formatter) legacy(l *state.Legacy) string {
	return fmt.Sprintf("ID:%d method:%s path:%s val:%s", l.ID, f.quote([]byte(l.Method)), f.quote([]byte(l.Path)), f.quote([]byte(l.Value)))
}

func (f formatter) value(field protoreflect.FieldDescriptor, v protoreflect.Value) string {
	switch field.Kind() {
	case protoreflect.MessageKind, protoreflect.GroupKind:
		return "{" + f.message(v.Message()) + "}"
	case protoreflect.BytesKind:
		return f.quote(v.Bytes())
	case protoreflect.StringKind:
		return f.quote([]byte(v.String()))
	case protoreflect.EnumKind:
		if name := field.Enum().Values().ByNumber(v.Enum()); name != nil {
			return string(name.Name())
		}
		return strconv.Itoa(int(v.Enum()))
	}
	return fmt.Sprint(v.Interface())
}

// quote returns b as a quoted string, truncated to maxBytes.
func (f formatter) quote(b []byte) string {
	if len(b) <= f.maxBytes {
		return strconv.Quote(string(b))
	}
	return fmt.Sprintf("%s…(%d bytes)", strconv.Quote(string(b[:f.maxBytes])), len(b))
}
