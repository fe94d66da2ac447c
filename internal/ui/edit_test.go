package ui

import (
	"encoding/json"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestDraftsPreserveEveryByte(t *testing.T) {
	for value, escaped := range map[string]bool{
		"": false, "\n\ta\n": false, `C:\x41\\`: false, "grüße\u00a0山田\u3000👩\u200d💻": false, "C:\\x86\r\n\r\nb": false,
		"a\r\nb\r": true, "a\r\nb\n": true, "a\r\r\n": true, "\xff\\x41\n": true, "\x00": true, "\ufeffa": true, "\xe2\x80": true,
	} {
		var received draft
		testkit.Must(t, json.Unmarshal(testkit.Value(json.Marshal(draftOf(value)))(t), &received))
		stored := testkit.Value(received.value())(t)
		if string(stored) != value || received.Escaped != escaped || strings.ContainsAny(received.Text, "\r\x00") {
			t.Errorf("%q became %+v", value, received)
		}
	}
}

func TestAPastedBackslashIsNotTakenForAnEscape(t *testing.T) {
	for text, bare := range map[string]bool{
		`C:\temp\x86`: true, `a\x6`: true, `a\`: true, `\\\n`: true, `C:\\temp\\x64\x0D\xff`: false, `k\x00\x2f`: false,
	} {
		if _, err := (draft{Text: text, Escaped: true}).value(); (err != nil) != bare {
			t.Errorf("%s: got %v", text, err)
		}
	}
}

func TestKubernetesObjectsAreRecognizedUnderAnyPrefix(t *testing.T) {
	for value, want := range map[string]bool{
		"k8s\x00\n":                      true,
		"k8s:enc:aescbc:v1:key:x":        true,
		"\xd9\xd9\xf7\xa1\x4aapiVersion": true,
		`{"apiVersion":"a/v1","kind":"A","metadata":{"uid":"1"}}`:  true,
		`{"apiVersion":"a/v1","kind":"A","metadata":{"name":"a"}}`: false,
		"k8s is short for Kubernetes":                              false,
	} {
		if err := checkNotKubernetes("/other/a", []byte(value)); (err != nil) != want {
			t.Errorf("%q: %v", value, err)
		}
	}
}
