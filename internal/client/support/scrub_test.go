package support

import (
	"strings"
	"testing"
)

func TestSecretsAreRedactedCompletely(t *testing.T) {
	s := newScrubber()
	for _, text := range []string{
		"http://u:it's,hunter2;x@10.0.0.9:1/x",
		"http://u:a@b,hunter2@10.0.0.9:1",
		"http://u:a/b'hunter2@10.0.0.9:1,http://10.0.0.10:1",
		"http://10.0.0.10:1,http://u:hunter2@10.0.0.9:1",
		"root:hunter2@10.0.0.9:1",
		"password=a,hunter2",
		"discovery-password=it's-hunter2;x",
		"token: (a)hunter2",
	} {
		if got := s.text(text); strings.Contains(got, "hunter2") || strings.Contains(text, "10.0.0.10") && !strings.Contains(got, "10.0.0.10:1") {
			t.Errorf("%s becomes %s", text, got)
		}
	}
}

func TestCommandLineSecretsAreRedacted(t *testing.T) {
	for line, want := range map[string]string{
		"etcd --discovery-password -hunter2 --name a":                     "etcd --discovery-password [removed] --name a",
		"etcd --discovery-password --hunter2":                             "etcd --discovery-password [removed]",
		"kvd --proxy-share-certificate-user --discovery-password hunter2": "kvd --proxy-share-certificate-user [removed] [removed]",
	} {
		if got := strings.Join(redactCommandLine(strings.Fields(line)), " "); got != want {
			t.Errorf("%s becomes %s", line, got)
		}
	}
}

func TestSecretsAreRedactedFromText(t *testing.T) {
	s := newScrubber("hunter22")
	for text, want := range map[string]string{
		"a http://u:p@h:1/x, https://u@h b":           "a http://[removed]@h:1/x, https://[removed]@h b",
		"http://h:1,http://h:2/x":                     "http://h:1,http://h:2/x",
		`{"password":"a\"b","c":1}`:                   `{"password":[removed],"c":1}`,
		"auth-token-key: 'x y' z":                     "auth-token-key: [removed] z",
		"eyJhbGciOi.eyJzdWIi.c2ln is it":              "[removed] is it",
		"it was hunter22!":                            "it was [removed]!",
		"# HELP kvd_auth_tokens_total how many":       "# HELP kvd_auth_tokens_total how many",
		"-----BEGIN PRIVATE KEY-----\nabc\nand so on": "[removed]",
	} {
		if got := s.text(text); got != want {
			t.Errorf("%q becomes %q, not %q", text, got, want)
		}
	}
	for text, want := range map[string]string{
		`slow fdatasync file=/var/lib/kvd/0.wal took=1.5s`:   `slow fdatasync file=/var/lib/kvd/0.wal took=1.5s`,
		`it failed error="open \"a\\\"b\": no" user="a b"`:   `it failed error="open [removed]: no" user="[removed]"`,
		`ask: Get "http://10.0.0.1:2380/version": refused`:   `ask: Get "http://10.0.0.1:2380/version": refused`,
		`peer became active remote-peer-id=8e9e05c52164694d`: `peer became active remote-peer-id=8e9e05c52164694d`,
		`something new=word newer=12ms path=/registry/a`:     `something new=[removed] newer=12ms path=[removed]`,
		`{"msg":"m","key":"k","n":{"k":"v"},"size":7}`:       `{"key":"[removed]","msg":"m","n":"[removed]","size":"7"}`,
		`{"cut`: removed,
	} {
		if got := redactLogMessage(text); got != want {
			t.Errorf("%s becomes\n%s, not\n%s", text, got, want)
		}
	}
}
