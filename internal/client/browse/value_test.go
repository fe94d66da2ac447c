package browse

import (
	"encoding/json"
	"flag"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"kvd/internal/base/wire"
)

var update = flag.Bool("update", false, "write the goldens anew")

func TestRenderSelectsTheBestFormat(t *testing.T) {
	const document = `{"z":12345678901234567890,"a":["<b>","true",null,{}]}`
	deep := strings.Repeat("[", 5000) + strings.Repeat("]", 5000)
	for _, c := range []struct {
		value       string
		wanted, got Format
		text        string
	}{
		{document, "", JSON, "{\n  \"z\": 12345678901234567890,\n  \"a\": [\n    \"<b>\",\n    \"true\",\n    null,\n    {}\n  ]\n}"},
		{document, YAML, YAML, "z: 12345678901234567890\na:\n  - <b>\n  - \"true\"\n  - null\n  - {}\n"},
		{document, Text, Text, document},
		{"a: 1\n\tb\\", JSON, Text, "a: 1\n\tb\\"},
		{"42", "", Text, "42"},
		{"\u202eevil", "", Text, `\xe2\x80\xaeevil`},
		{"\x00\xff", "", Hex, "00000000  00 ff                                             |..|\n"},
		{"\x00\xff", Text, Text, `\x00\xff`},
		{deep, "", Text, deep},
	} {
		if r := Render([]byte(c.value), c.wanted); r.Format != c.got || r.Text != c.text || r.Cut {
			t.Errorf("%.60q as %q: %s, %.200q", c.value, c.wanted, r.Format, r.Text)
		}
	}
	for _, f := range []Format{Text, Hex} {
		if r := Render([]byte(strings.Repeat("x", shownBytes+1)), f); !r.Cut || len(r.Text) != shownBytes {
			t.Errorf("a long value as %s: %d bytes, cut: %t", f, len(r.Text), r.Cut)
		}
	}
}

// objects returns objects that a Kubernetes API server has stored, by file name.
func objects(t testing.TB) map[string][]byte {
	all := map[string][]byte{}
	files, _ := filepath.Glob("testdata/*.pb")
	for _, file := range files {
		all[file], _ = os.ReadFile(file)
	}
	if len(all) == 0 {
		t.Fatal("no objects")
	}
	return all
}

func TestKubernetesObjectsAreDecoded(t *testing.T) {
	for file, value := range objects(t) {
		got, golden := Render(value, "").Text, strings.TrimSuffix(file, ".pb")+".yaml"
		if *update {
			os.WriteFile(golden, []byte(got), 0o644)
		}
		if want, _ := os.ReadFile(golden); got != string(want) {
			t.Errorf("%s:\n%s\nwant\n%s", file, got, want)
		}
		if text := Render(value, JSON).Text; !json.Valid([]byte(text)) {
			t.Errorf("%s as JSON: %s", file, text)
		}
		if r := Render(value[:len(value)/2], ""); r.Format != Hex {
			t.Errorf("half of %s is shown as %s", file, r.Format)
		}
	}
}

func TestKubernetesTableDefinesEveryReferencedMessage(t *testing.T) {
	d := objectDecoder{messages: map[string]map[wire.Number]field{}}
	plain := []string{"string", "int", "bool", "bytes", "time", "quantity", "intOrString", "json", "Numbers"}
	for line := range strings.Lines(kubernetesFields) {
		message, _, ok := strings.Cut(line, " = ")
		if !ok || strings.HasPrefix(line, "#") {
			continue
		}
		for number, f := range d.fieldsOf(message) {
			if number <= 0 || !slices.Contains(plain, f.kind) && len(d.fieldsOf(f.kind)) == 0 {
				t.Errorf("%s: %d is %+v", message, number, f)
			}
		}
	}
}

func FuzzEveryValueCanBeShown(f *testing.F) {
	for _, value := range objects(f) {
		f.Add(value)
	}
	f.Add([]byte(`{"a":[1,"b"]}`))
	f.Fuzz(func(t *testing.T, value []byte) {
		for _, wanted := range Render(value, "").Formats {
			if r := Render(value, wanted); r.Format != wanted || len(r.Text) > 4*shownBytes {
				t.Errorf("as %s: %d bytes of %s", wanted, len(r.Text), r.Format)
			}
		}
	})
}

func TestStringsThatOlderYAMLWouldConvertAreQuoted(t *testing.T) {
	got, _ := Decode([]byte(`{"country":"NO","on":"1:20","word":"not"}`))
	if want := "country: \"NO\"\n\"on\": \"1:20\"\nword: not\n"; string(got) != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
