// Package table lays out rows of text as a framed table or in aligned columns.
package table

import (
	"fmt"
	"io"
	"strings"
	"text/tabwriter"

	"github.com/clipperhouse/displaywidth"
)

// tabWidth is the number of spaces that replace a tab in a cell.
const tabWidth = 8

// Write writes a framed table that looks like etcdctl's. It does not use etcdctl's table library,
// because that library would take a tenth of the run time of a short command.
func Write(to io.Writer, header []string, rows [][]string) error {
	var head, body [][]string // one slice of cells per output line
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
	var widths []int // column widths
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

// cellLines splits a row whose cells may contain newlines into output lines.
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
	kept := lines[:1] // Keep the first line, and later lines that are not blank.
	for _, line := range lines[1:] {
		if strings.TrimSpace(strings.Join(line, "")) != "" {
			kept = append(kept, line)
		}
	}
	return kept
}

// cellWidth returns the width of text in terminal columns.
func cellWidth(text string) (width int) {
	for _, r := range text {
		width += displaywidth.Rune(r)
	}
	return width
}

// writeRule writes a horizontal line of the frame. ends holds its left, middle and right junction
// characters.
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

// writeLine writes one line of cells. The callback receives a cell's total padding and returns how
// much of it goes to the left of the text.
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

// AlignColumns formats rows as lines with aligned columns.
func AlignColumns(rows [][]string) string {
	var text strings.Builder
	t := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	for _, row := range rows {
		fmt.Fprintln(t, strings.Join(row, "\t"))
	}
	t.Flush() //nolint:errcheck // writing to a buffer cannot fail
	return text.String()
}
