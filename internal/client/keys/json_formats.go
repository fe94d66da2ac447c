package keys

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
)

// flatObject reads a single object whose fields are the keys.
func (p *parser) flatObject() error {
	p.more()
	err := p.enclosed('{', func() error {
		token, err := p.decoder.Token()
		if err != nil {
			return err
		}
		key, _ := token.(string)
		var raw json.RawMessage
		if err := p.decoder.Decode(&raw); err != nil {
			return err
		}
		if bytes.IndexAny(raw, "{[n") == 0 {
			return formatError(fmt.Errorf("the value of %q is null or nested, but a flat object has only strings, "+
				"numbers and Booleans", key))
		}
		if strings.Contains(key, "\ufffd") { // The decoder has replaced an unpaired surrogate.
			return fmt.Errorf(`the key %q is not valid text; use an array with "key_base64"`, key)
		}
		var value strictString
		if err := value.UnmarshalJSON(raw); err != nil {
			return err
		}
		p.keys.add(key)
		p.values.add(string(value))
		return p.emit(entry{key: key, value: string(value), ttl: noLease})
	})
	if err != nil {
		return err
	}
	return p.document(func() error {
		// Decoder.More also returns true if the input has failed.
		if p.input.err != nil && !errors.Is(p.input.err, io.EOF) {
			return p.input.err
		}
		return formatError(errors.New(`text follows an object that has no field "key"`))
	})
}

// arrayEntry reads an entry as an export has it, or one from Consul, whose value is in base64. Only
// the field "flags" tells them apart.
func (p *parser) arrayEntry() error {
	var raw json.RawMessage
	if err := p.decoder.Decode(&raw); err != nil {
		return err
	}
	var e consulEntry
	if err := json.Unmarshal(raw, &e); err != nil {
		return err
	}
	if p.at.Entry == 1 {
		p.fromConsul = e.Flags != nil
	}
	if p.fromConsul != (e.Flags != nil) {
		return errors.New(`only some entries have "flags", as in "consul kv export", so it is unclear which values are in base64`)
	}
	if p.fromConsul {
		return p.consulEntry(e)
	}
	var line exportLine
	var fields map[string]json.RawMessage
	if err := cmp.Or(json.Unmarshal(raw, &line), json.Unmarshal(raw, &fields)); err != nil {
		return err
	}
	p.warnOfUnknownFields(fields)
	return p.exportEntry(&line)
}

type consulEntry struct {
	Key   strictString    `json:"key"`
	Flags *uint64         `json:"flags"`
	Value json.RawMessage `json:"value"`
}

func (p *parser) consulEntry(e consulEntry) error {
	var value []byte
	if err := json.Unmarshal(e.Value, &value); err != nil {
		return fmt.Errorf("the value of %q is not a string in base64", e.Key)
	}
	if *e.Flags != 0 {
		p.source.DroppedFlags++
	}
	return p.emit(entry{key: string(e.Key), value: string(value), ttl: noLease})
}

func (p *parser) etcdctlResponse() error {
	var hasRevision, countsKeys, isOtherResponse bool
	err := p.enclosed('{', func() error {
		name, err := p.decoder.Token()
		if err != nil {
			return err
		}
		if name == "kvs" {
			return p.array(p.etcdctlEntry)
		}
		var value json.RawMessage
		err = p.decoder.Decode(&value)
		switch {
		case name == "header":
			var header struct{ Revision json.Number }
			hasRevision = json.Unmarshal(value, &header) == nil && header.Revision != ""
		case name == "count":
			countsKeys = strings.Trim(string(value), `"`) != "0" // The JSON gateway quotes it.
		case name == "more" && string(value) == "true":
			return errors.New(`the response is incomplete ("more":true); ` +
				`run etcdctl without --limit, or remove that field to import only these keys`)
		case name != "more":
			isOtherResponse = true
		}
		return err
	})
	if hasRevision && !countsKeys && !isOtherResponse { // The response for an empty range omits "kvs".
		p.source.IsListing = true
	}
	return err
}

func (p *parser) etcdctlEntry() error {
	var e struct {
		Key   []byte      `json:"key"`
		Value []byte      `json:"value"`
		Lease json.Number `json:"lease"` // The JSON gateway quotes it.
	}
	if err := p.decoder.Decode(&e); err != nil {
		return err
	}
	p.hasValues = p.hasValues || len(e.Value) > 0
	p.source.KeysOnly = !p.hasValues
	return p.emit(entry{key: string(e.Key), value: string(e.Value), ttl: noLease, lacksTTL: e.Lease != "" && e.Lease != "0"})
}
