package cli

import (
	"io"
	"strings"

	"github.com/clipperhouse/displaywidth"
)

// tabWidth is how many spaces stand for a tab in a cell.
const tabWidth = 8

// WriteTable writes rows below a header, in a frame. It looks like etcdctl's tables; the
// library that those are made with takes a tenth of the time of a short command.
func WriteTable(to io.Writer, header []string, rows [][]string) error {
	var head, body [][]string // lines of cells
	if len(header) > 0 {
		words := make([]string, len(header))
		for i, name := range header {
			words[i] = strings.ToUpper(strings.ReplaceAll(name, "_", " "))
		}
		head = cellLines(words)
	}
	for _, row := range rows {
		body = append(body, cellLines(row)...)
	}
	var widths []int // of the columns
	for _, line := range append(head[:len(head):len(head)], body...) {
		for i, cell := range line {
			if i == len(widths) {
				widths = append(widths, 1)
			}
			widths[i] = max(widths[i], cellWidth(cell))
		}
	}
	if len(widths) == 0 {
		return nil
	}
	var t strings.Builder
	writeRule(&t, widths, "┌┬┐")
	for _, line := range head {
		writeLine(&t, widths, line, func(gap int) int { return gap / 2 })
	}
	if len(head) > 0 && len(body) > 0 {
		writeRule(&t, widths, "├┼┤")
	}
	for _, line := range body {
		writeLine(&t, widths, line, func(gap int) int { return gap })
	}
	writeRule(&t, widths, "└┴┘")
	_, err := io.WriteString(to, t.String())
	return err
}

// cellLines returns the lines of a row, whose cells may have several.
func cellLines(row []string) [][]string {
	lines := [][]string{make([]string, len(row))}
	for i, cell := range row {
		cell = strings.ReplaceAll(strings.TrimSpace(cell), "\t", strings.Repeat(" ", tabWidth))
		for at, text := range strings.Split(cell, "\n") {
			if at == len(lines) {
				lines = append(lines, make([]string, len(row)))
			}
			lines[at][i] = text
		}
	}
	kept := lines[:1] // and of the others those that say something
	for _, line := range lines[1:] {
		if strings.TrimSpace(strings.Join(line, "")) != "" {
			kept = append(kept, line)
		}
	}
	return kept
}

// cellWidth returns how many columns of a terminal a text takes.
func cellWidth(text string) (width int) {
	for _, r := range text {
		width += displaywidth.Rune(r)
	}
	return width
}

// writeRule writes a line of the frame. ends are its left, middle and right corners.
func writeRule(t *strings.Builder, widths []int, ends string) {
	corners := []rune(ends)
	t.WriteRune(corners[0])
	for i, width := range widths {
		if i > 0 {
			t.WriteRune(corners[1])
		}
		t.WriteString(strings.Repeat("─", width+2))
	}
	t.WriteRune(corners[2])
	t.WriteByte('\n')
}

// writeLine writes a line of cells. before says how much of the free space in a cell comes
// before its text.
func writeLine(t *strings.Builder, widths []int, cells []string, before func(gap int) int) {
	for i, width := range widths {
		text := ""
		if i < len(cells) {
			text = cells[i]
		}
		gap := width - cellWidth(text)
		left := before(gap)
		t.WriteString("│ " + strings.Repeat(" ", left) + text + strings.Repeat(" ", gap-left) + " ")
	}
	t.WriteString("│\n")
}
