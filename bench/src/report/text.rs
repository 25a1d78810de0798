//! Renders a page for a terminal: the summary first, without plots or detail tables.

use super::html::{Page, Section, Table};
use super::notes::NoteKind;

const LABEL_WIDTH: usize = 13;
const LINE_WIDTH: usize = 108;

pub(super) fn render(page: &Page) -> String {
    let mut lines: Vec<String> = page.summary.iter().flat_map(|it| wrap(it, LINE_WIDTH)).collect();
    lines.push(String::new());
    let (remarks, warnings): (Vec<_>, Vec<_>) =
        page.notes.iter().partition(|it| it.kind == NoteKind::Information);
    for note in warnings {
        let name = if note.kind == NoteKind::Machine {
            "machine".to_owned()
        } else {
            note.kind.name().to_uppercase()
        };
        lines.extend(labeled(&name, &note.text));
    }
    for section in &page.sections {
        match section {
            Section::Table(table) => {
                lines.extend([String::new(), format!("{}:", table.caption)]);
                lines.extend(table_lines(table));
            }
            Section::Text(text) => lines.extend(wrap(text, LINE_WIDTH)),
            Section::Heading(_) | Section::Details(_) | Section::Plot(_) | Section::Forest(_) => {}
        }
    }
    lines.push(String::new());
    lines.extend(page.facts.iter().flat_map(|(name, text)| labeled(name, text)));
    lines.extend(remarks.iter().flat_map(|note| labeled("note", &note.text)));
    lines.push(format!("{:LABEL_WIDTH$} {}", "command", page.command));
    lines.dedup_by(|a, b| a.is_empty() && b.is_empty());
    // Text from a server must not be able to inject terminal control sequences.
    lines.iter().map(|it| it.replace(char::is_control, "?") + "\n").collect()
}

/// Wraps `text` into a column to the right of its label.
fn labeled(name: &str, text: &str) -> impl Iterator<Item = String> {
    let names = std::iter::once(name).chain(std::iter::repeat(""));
    names
        .zip(wrap(text, LINE_WIDTH - LABEL_WIDTH - 1))
        .map(|(name, line)| format!("{name:LABEL_WIDTH$} {line}"))
}

/// Formats a table with each column as wide as its longest cell. The first and the verdict columns
/// are left-aligned.
fn table_lines(table: &Table) -> impl Iterator<Item = String> {
    let rows = || std::iter::once(&table.header).chain(&table.rows);
    let width = move |column: usize| {
        rows().filter_map(|it| it.get(column)).map(|it| it.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..table.header.len()).map(width).collect();
    rows().map(move |row| {
        let mut line = String::new();
        for (column, (cell, &width)) in row.iter().zip(&widths).enumerate() {
            if column == 0 || table.header[column] == Table::VERDICT_COLUMN {
                append!(line, "  {cell:<width$}");
            } else {
                append!(line, "  {cell:>width$}");
            }
        }
        line.trim_end().to_owned()
    })
}

/// Wraps text to lines of at most `len` bytes. Longer words are not split.
fn wrap(text: &str, len: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= len => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}
