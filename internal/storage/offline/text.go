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
