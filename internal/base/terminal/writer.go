package terminal

import (
	"fmt"
	"io"
	"os"
	"sync"
	"unicode/utf8"
)

// Writer escapes control characters and invalid UTF-8 on their way to a terminal, because member
// names, paths and the contents of damaged files are untrusted. It is safe for concurrent use.
type Writer struct {
	To io.Writer

	mu         sync.Mutex
	incomplete string // the start of a character, which the next write may complete
}

// formatting lists the control characters that kvd itself uses for layout.
const formatting = "\n\t\r"

// Write implements io.Writer. If text ends within a character, those bytes are held back until the
// next Write or Flush.
func (w *Writer) Write(text []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	all := w.incomplete + string(text)
	end := completeLen(all)
	w.incomplete = all[end:]
	if _, err := io.WriteString(w.To, EscapeControls(all[:end], formatting)); err != nil {
		return 0, err
	}
	return len(text), nil
}

// completeLen returns the length of text without an incomplete last character.
func completeLen(text string) int {
	for i := max(0, len(text)-utf8.UTFMax+1); i < len(text); i++ {
		if !utf8.FullRuneInString(text[i:]) {
			return i
		}
	}
	return len(text)
}

// Flush writes the bytes that w has held back, if it is a Writer. Call it after the last write.
func Flush(w io.Writer) {
	s, ok := w.(*Writer)
	if !ok {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	fmt.Fprint(s.To, EscapeControls(s.incomplete, formatting))
	s.incomplete = ""
}

// Unescaped returns the terminal behind a Writer. A progress bar writes to the terminal directly,
// because erasing a line takes control characters. The bar escapes its own text.
func Unescaped(w io.Writer) io.Writer {
	if s, ok := w.(*Writer); ok {
		return s.To
	}
	return w
}

// OutputFor returns f, wrapped in a Writer if it is a terminal. Output to files and pipes is not
// escaped.
func OutputFor(f *os.File) io.Writer {
	if WritesToTerminal(f) {
		return &Writer{To: f}
	}
	return f
}

// WritesToTerminal reports whether w is a terminal, or a Writer that wraps one.
func WritesToTerminal(w io.Writer) bool {
	_, simulated := w.(*Writer)
	return simulated || IsTerminal(w)
}
