package cli

import (
	"fmt"
	"testing"

	"github.com/spf13/cobra"
)

func TestParametersAreParsedFromTheSynopsis(t *testing.T) {
	for _, c := range []struct{ use, want string }{
		{"defrag", `[] false`},
		{"status [options]", `[] false`},
		{"get [options] <key> [range_end]", `["<key>" "[range_end]"] false`},
		{"revoke USER|SERIAL", `["USER|SERIAL"] false`},
		{"add <user name or user:password> [options]", `["<user name or user:password>"] false`},
		{"put <key> <value> (<value> can also come from stdin)", `["<key>" "<value>"] false`},
		{"lock <lockname> [exec-command arg1 arg2 ...]", `["<lockname>"] true`},
		{"restore <filename> --data-dir {output dir} [options]", `["<filename>"] false`},
		{"check [<filename>] [--data-dir {dir}] --force [target]", `["[<filename>]" "[target]"] false`},
	} {
		names, variadic := Parameters(&cobra.Command{Use: c.use})
		if got := fmt.Sprintf("%q %t", names, variadic); got != c.want {
			t.Errorf("%s: %s, want %s", c.use, got, c.want)
		}
	}
}
