package offline

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"kvd/internal/state"
)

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

func (t formatter) message(m protoreflect.Message) string {
	fields := m.Descriptor().Fields()
	var words []string
	for i := range fields.Len() {
		f := fields.Get(i)
		if !m.Has(f) {
			continue
		}
		value := m.Get(f)
		switch {
		case f.IsList():
			list := value.List()
			all := make([]string, 0, list.Len())
			for j := range list.Len() {
				all = append(all, t.value(f, list.Get(j)))
			}
			words = append(words, fmt.Sprintf("%s:[%s]", f.Name(), strings.Join(all, " ")))
		case slices.Contains(secretFields, f.Name()):
			words = append(words, fmt.Sprintf("%s:<not shown>", f.Name()))
		default:
			words = append(words, fmt.Sprintf("%s:%s", f.Name(), t.value(f, value)))
		}
	}
	return strings.Join(words, " ")
}

// legacy formats a v2 API request in the same style as message.
func (t formatter) legacy(l *state.Legacy) string {
	return fmt.Sprintf("ID:%d method:%s path:%s val:%s", l.ID, t.quote([]byte(l.Method)), t.quote([]byte(l.Path)), t.quote([]byte(l.Value)))
}

func (t formatter) value(f protoreflect.FieldDescriptor, v protoreflect.Value) string {
	switch f.Kind() {
	case protoreflect.MessageKind, protoreflect.GroupKind:
		return "{" + t.message(v.Message()) + "}"
	case protoreflect.BytesKind:
		return t.quote(v.Bytes())
	case protoreflect.StringKind:
		return t.quote([]byte(v.String()))
	case protoreflect.EnumKind:
		if name := f.Enum().Values().ByNumber(v.Enum()); name != nil {
			return string(name.Name())
		}
		return strconv.Itoa(int(v.Enum()))
	}
	return fmt.Sprint(v.Interface())
}

// quote returns b as a quoted string, truncated to maxBytes.
func (t formatter) quote(b []byte) string {
	if len(b) <= t.maxBytes {
		return strconv.Quote(string(b))
	}
	return fmt.Sprintf("%s…(%d bytes)", strconv.Quote(string(b[:t.maxBytes])), len(b))
}
