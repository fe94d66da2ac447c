package support

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"

	"kvd/internal/doctor"
)

const (
	maxArchiveBytes  = 19 << 20 // uncompressed size, chosen so that even incompressible data stays below 20 MB
	maxContentsBytes = 1 << 20  // size of the table of contents
	partOverhead     = 2 << 10  // upper bound on tar's overhead per file, for the name lengths used here
)

// part is one file of the archive, or a record of why that file is missing.
type part struct {
	name        string // path below the archive's top directory
	description string // description for the table of contents
	text        []byte
	err         error // why the file is missing
	limit       int   // maximum size in bytes; 0 means no limit
	truncated   bool
}

// Archive is a collected support bundle. Its parts are ordered by importance, because later parts
// are dropped first if the size limit is reached.
type Archive struct {
	name            string // name of the top directory
	created         time.Time
	scrub           *scrubber
	release, commit string // kvctl's version
	parts           []part
}

// Count returns the number of parts that were collected and the number that failed. Parts that do
// not apply to this host or server count as neither.
func (a *Archive) Count() (collected, missing int) {
	for _, p := range a.parts {
		switch {
		case p.err == nil:
			collected++
		case !errors.Is(p.err, errNotAvailable):
			missing++
		}
	}
	return collected, missing
}

// PermissionError returns the first error with which the cluster denied access to a part, or nil.
func (a *Archive) PermissionError() error {
	for _, p := range a.parts {
		if doctor.IsPermission(p.err) {
			return p.err
		}
	}
	return nil
}

// redact removes secrets from a part and truncates it to its limit. A truncated part ends with a
// note that states the limit.
func (a *Archive) redact(p part) part {
	if p.limit > 0 && len(p.text) > p.limit {
		// Truncate at a line boundary, because the scrubber might not recognize a partial secret.
		whole := a.scrub.text(string(p.text[:bytes.LastIndexByte(p.text[:p.limit], '\n')+1]))
		p.text = fmt.Appendf(nil, "%s[truncated: the limit for this file is %s]\n", whole, humanize.Bytes(uint64(p.limit)))
		p.truncated = true
		return p
	}
	if len(p.text) > 0 {
		p.text = []byte(strings.TrimRight(a.scrub.text(string(p.text)), "\n") + "\n")
	}
	return p
}

// errArchiveFull marks a part that was dropped because of the size limit.
var errArchiveFull = errors.New("omitted: the archive would be larger than 20 MB")

// WriteTo writes the archive as a gzipped tar file, starting with the table of contents, and
// returns the number of bytes written.
func (a *Archive) WriteTo(to io.Writer) (size int64, err error) {
	free := maxArchiveBytes - maxContentsBytes - partOverhead
	for i := range a.parts {
		p := &a.parts[i]
		if taken := len(p.text) + partOverhead; p.err == nil && taken > free {
			p.text = nil
			p.err = errArchiveFull
		} else if p.err == nil {
			free -= taken
		}
	}
	var whole bytes.Buffer
	packed := gzip.NewWriter(&whole)
	files := tar.NewWriter(packed)
	add := func(name string, text []byte) error {
		err := files.WriteHeader(&tar.Header{Name: a.name + "/" + name, Mode: 0o644, Size: int64(len(text)), ModTime: a.created})
		if err == nil {
			_, err = files.Write(text)
		}
		return err
	}
	if err := add("CONTENTS", a.contents()); err != nil {
		return 0, err
	}
	for _, p := range a.parts {
		if p.err != nil {
			continue
		}
		if err := add(p.name, p.text); err != nil {
			return 0, err
		}
	}
	if err := errors.Join(files.Close(), packed.Close()); err != nil {
		return 0, err
	}
	return whole.WriteTo(to)
}

// contents returns the table of contents, which also lists the missing parts.
func (a *Archive) contents() []byte {
	var text bytes.Buffer
	host, _ := os.Hostname() // empty if the host name is unavailable
	fmt.Fprintf(&text, `Created by "kvctl support" on %s at %s; kvctl %s, commit %s.

Stored keys and values, passwords, tokens and private keys are replaced with %s.
Names and addresses are not redacted.

`, host, a.created.Format(time.RFC3339), a.release, a.commit, removed)
	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	for _, p := range a.parts {
		what := p.description
		size := humanize.Comma(int64(len(p.text)))
		switch {
		case errors.Is(p.err, errNotAvailable):
			size = "-"
			what = fmt.Sprintf("%s (%v)", what, p.err)
		case p.err != nil:
			size = "-"
			what += ": MISSING: " + strings.Join(strings.Fields(doctor.Reason(p.err)), " ")
		case p.truncated:
			what += " (truncated)"
		}
		fmt.Fprintf(table, "%s\t%s\t%s\n", p.name, size, what)
	}
	_ = table.Flush() // writing to a buffer cannot fail
	return a.redact(part{text: text.Bytes(), limit: maxContentsBytes - 1<<10}).text
}
