package browse

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// walkOver returns a function that visits the sorted keys as a keyspace does, and counts the
// visits.
func walkOver(keys []string, visited *int) func(Interval, func(string, int) bool) error {
	return func(s Interval, visit func(string, int) bool) error {
		from, _ := slices.BinarySearch(keys, s.From)
		for _, key := range keys[from:] {
			if *visited++; !s.Contains(key) || !visit(key, len(key)) {
				break
			}
		}
		return nil
	}
}

func TestFilterExaminesALimitedNumberOfKeysPerPage(t *testing.T) {
	keys := []string{"/a/Match/1", "/a/Match/2", "/a/other/match"}
	for i := range 50 {
		keys = append(keys, fmt.Sprintf("/a/x%02d", i))
	}
	keys = append(keys, "/a/z-match")
	const limit = 10
	var names []Key
	for q := (ListRequest{Prefix: "/a/", Separator: "/", Filter: "mATCH"}); ; {
		l, visited := newListing(q, limit), 0
		testkit.Must(t, l.fill([]Interval{Prefix("/a/")}, walkOver(keys, &visited)))
		if visited > limit+1 {
			t.Errorf("a page has examined %d keys", visited)
		}
		for _, e := range l.Entries {
			names = append(names, e.Name)
		}
		if l.Next == "" {
			break
		}
		q.From = l.Next
	}
	if !slices.Equal(names, []Key{"Match/", "z-match"}) {
		t.Errorf("got %q", names)
	}
}

func TestPagesShowEveryReadableKeyOnce(t *testing.T) {
	r := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	word := func(least, most int) (w string) {
		for range least + r.IntN(most-least+1) {
			w += []string{"/", ":", "a", "b", "\x00", "\xff"}[r.IntN(6)]
		}
		return w
	}
	for range 300 {
		var keys []string
		var grants []Interval
		for range 600 {
			keys = append(keys, word(1, 6))
		}
		for range 1 + r.IntN(4) {
			grants = append(grants, IntervalOf([]byte(word(1, 2)), []byte(word(0, 2))))
		}
		slices.Sort(keys)
		keys = slices.Compact(keys)
		slices.SortFunc(grants, func(a, b Interval) int { return strings.Compare(a.From, b.From) })
		q := ListRequest{Prefix: Key(word(0, 1)), Separator: Key(word(0, 2))}
		want := slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
			return !strings.HasPrefix(key, string(q.Prefix)) || !slices.ContainsFunc(grants, func(s Interval) bool { return s.Contains(key) })
		})
		for more := true; more; {
			l := newListing(q, pageCounted)
			l.fill(Prefix(string(q.Prefix)).Within(grants), walkOver(keys, new(int)))
			want = checkEntries(t, l.Entries, want)
			q.From, more = l.Next, l.Next != ""
		}
		if len(want) > 0 {
			t.Fatalf("%+q with %q leaves out %q", q, grants, want)
		}
	}
}

// checkEntries checks that entries represent a prefix of keys, and returns the remaining keys.
func checkEntries(t *testing.T, entries []Entry, keys []string) []string {
	t.Helper()
	for _, e := range entries {
		n, bytes := 0, 0
		for n < len(keys) && (keys[n] == string(e.Key) || e.Folder && strings.HasPrefix(keys[n], string(e.Key))) {
			n, bytes = n+1, bytes+len(keys[n])
		}
		if n == 0 || e.Keys != n || e.Bytes != bytes || e.Name == "" || len(entries) > pageEntries {
			t.Fatalf("%+v of %d entries stands for %q", e, len(entries), keys[:n])
		}
		keys = keys[n:]
	}
	return keys
}

func TestCountingIsBoundedAndHidesNoFolder(t *testing.T) {
	var keys []string
	for _, folder := range []string{"/a/", "/b/", "\xff/"} {
		for i := range 5000 {
			keys = append(keys, fmt.Sprintf("%s%04d", folder, i))
		}
	}
	l, visited := newListing(ListRequest{Separator: "/"}, 6500), 0
	l.fill([]Interval{Prefix("")}, walkOver(keys, &visited))
	var got []string
	for _, e := range l.Entries {
		got = append(got, fmt.Sprint(Escape(string(e.Name)), " ", e.Keys, e.More))
	}
	if want := []string{"/a/ 5000 false", "/b/ 1500 true", `\xff/ 1000 true`}; !slices.Equal(got, want) || visited > 7510 {
		t.Errorf("%q after %d keys, want %q", got, visited, want)
	}
}

func FuzzEveryKeyHasOneVisibleText(f *testing.F) {
	for _, key := range []string{"", "/größe", `\x41\\`, "a\x00\xff\n", "\u202egpj.exe", "\u00a0", "\ufffd"} {
		f.Add(key)
	}
	f.Fuzz(func(t *testing.T, key string) {
		text := Escape(key)
		if Unescape(text) != key || strings.ToValidUTF8(text, "") != text || strings.ContainsAny(text, "\x00\n\u202e\u00a0") {
			t.Errorf("%q is shown as %q, and read as %q", key, text, Unescape(text))
		}
	})
}

func TestOrdinaryTextIsNotEscaped(t *testing.T) {
	for _, text := range []string{"山田\u3000太郎", "👩\u200d💻", "❤\ufe0f\u200d🔥", "می\u200cروم", "\U0001fae9"} {
		if Escape(text) != text || EscapeLines(text) != text {
			t.Errorf("%q is shown as the key %q and the value %q", text, Escape(text), EscapeLines(text))
		}
	}
	for raw, want := range map[string]string{
		"10\u00a0km": "10\u00a0km", "a\u200db": `a\xe2\x80\x8db`, "é\xff\u202e": `é\xff\xe2\x80\xae`, "\u3164": `\xe3\x85\xa4`,
	} {
		if got := EscapeLines(raw); got != want {
			t.Errorf("%q is shown as %q, want %q", raw, got, want)
		}
	}
}
