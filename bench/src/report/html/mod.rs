//! A report as one self-contained page.
//!
//! The page consists of tables and lines, and does not depend on how figures were measured. Style,
//! script and plots are embedded; its `Content-Security-Policy` makes the browser refuse anything
//! else that a text might inject. The page is complete without its script, which only shows the
//! values under the pointer.
//!
//! | module or file | contents |
//! |---|---|
//! | `escape` | escapes text of any origin |
//! | `scale` | axes and their ticks |
//! | `thin` | reduces the points of a long series |
//! | `marks` | vertical lines, with labels that do not overlap |
//! | `plot`, `forest` | figures: lines, and ratios with their intervals |
//! | `page.css`, `page.js` | the style, and the script for values under the pointer |
//!
//! # Invariants
//!
//! - All text on the page is escaped.
//! - There is a page for any values: those that cannot be drawn are left out, with a remark.
//!
//! # Why a nonce
//!
//! The policy admits the page's own style and script by a random number that is drawn when the page
//! is written. Hostile text existed before that, and cannot contain the number.

mod escape;
mod forest;
mod marks;
mod plot;
mod scale;
mod thin;

use std::fmt::Write as _;

use escape::escaped;
use serde::Serialize;

use super::Code;

pub use forest::Forest;
pub use marks::Mark;
pub use plot::{Plot, Series, SeriesStyle};
pub use scale::{Axis, Scale};

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");
const INFALLIBLE: &str = "a string takes any text";

/// Smallest number of headings for which there is a table of contents.
const CONTENTS_MIN: usize = 3;

/// One self-contained page.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Page {
    /// The title.
    pub title: String,
    /// The command line that made it.
    pub command: String,
    /// What was found, in sentences: the first is the answer.
    pub answer: Vec<String>,
    /// Machine, workload and load, each with its name and value.
    pub facts: Vec<(String, String)>,
    /// Remarks that a reader must know before the figures.
    pub notes: Vec<Note>,
    /// The figures.
    pub sections: Vec<Section>,
}

/// A remark that a reader must know before the figures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Note {
    /// What it is about.
    pub code: Code,
    /// Its severity.
    pub kind: NoteKind,
    /// Its text.
    pub text: String,
}

/// The severity of a note.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NoteKind {
    /// The measurement is incomplete.
    Partial,
    /// The run failed: its figures are not reliable.
    Failure,
    /// Whether other programs have disturbed.
    Machine,
    /// The figures may be misleading.
    Warning,
    /// Useful information.
    Information,
}

impl NoteKind {
    /// The word before its text.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Partial => "Partial",
            Self::Failure => "Failure",
            Self::Machine => "Machine",
            Self::Warning => "Warning",
            Self::Information => "Note",
        }
    }
}

/// A part of the page.
#[derive(Clone, Debug, PartialEq)]
pub enum Section {
    /// Begins a chapter.
    Heading(String),
    /// A paragraph.
    Text(String),
    /// Figures in rows.
    Table(Table),
    /// A long table, which is folded away.
    Details(Table),
    /// Ratios with their intervals.
    Forest(Forest),
    /// Figures as lines.
    Plot(Plot),
}

/// Figures in rows. The first column is text, the others are aligned to the right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// The title of the table.
    pub caption: String,
    /// The titles of the columns.
    pub header: Vec<String>,
    /// The figures, formatted for people.
    pub rows: Vec<Vec<String>>,
}

impl Table {
    /// The title of a column of words.
    pub(super) const WORDS: &str = "verdict";
}

/// Renders the page as HTML.
#[must_use]
pub fn render(page: &Page) -> String {
    with_nonce(page, &format!("{:032x}", fastrand::u128(..)))
}

fn with_nonce(page: &Page, nonce: &str) -> String {
    let mut out = format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; \
         style-src 'nonce-{nonce}'; script-src 'nonce-{nonce}'; base-uri 'none'; form-action 'none'\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <meta name=\"color-scheme\" content=\"light dark\">\n\
         <title>{}</title>\n<style nonce=\"{nonce}\">\n{STYLE}</style>\n</head>\n<body>\n",
        escaped(&page.title)
    );
    header(page, &mut out);
    out.push_str("<main>\n");
    for (index, section) in page.sections.iter().enumerate() {
        match section {
            Section::Heading(text) => {
                write_line(&mut out, format_args!("<h2 id=\"s{index}\">{}</h2>", escaped(text)));
            }
            Section::Text(text) => {
                write_line(&mut out, format_args!("<p class=\"text\">{}</p>", escaped(text)));
            }
            Section::Table(it) => table(it, &mut out),
            Section::Details(it) => {
                write_line(
                    &mut out,
                    format_args!("<details><summary>{}</summary>", escaped(&it.caption)),
                );
                table(it, &mut out);
                out.push_str("</details>\n");
            }
            Section::Forest(it) => forest::draw(it, &mut out),
            // The style sheet shows the one that fits.
            Section::Plot(it) => [plot::WIDE, plot::NARROW]
                .into_iter()
                .for_each(|size| plot::draw(it, size, &mut out)),
        }
    }
    method(page, &mut out);
    write!(out, "</main>\n<script nonce=\"{nonce}\">\n{SCRIPT}</script>\n</body>\n</html>\n")
        .expect(INFALLIBLE);
    out
}

fn write_line(out: &mut String, line: std::fmt::Arguments<'_>) {
    out.write_fmt(line).expect(INFALLIBLE);
    out.push('\n');
}

fn header(page: &Page, out: &mut String) {
    write_line(out, format_args!("<header>\n<h1>{}</h1>", escaped(&page.title)));
    for sentence in &page.answer {
        write_line(out, format_args!("<p class=\"answer\">{}</p>", escaped(sentence)));
    }
    page.notes.iter().filter(|it| it.kind != NoteKind::Information).for_each(|it| note(it, out));
    contents(page, out);
    out.push_str("</header>\n");
}

fn note(note: &Note, out: &mut String) {
    let class = match note.kind {
        NoteKind::Partial | NoteKind::Failure => "failure",
        NoteKind::Information => "information",
        _ if note.code == Code::MachineQuiet => "information",
        NoteKind::Machine | NoteKind::Warning => "warning",
    };
    let (word, text) = (note.kind.name(), escaped(&note.text));
    write_line(
        out,
        format_args!("<p class=\"note {class}\" role=\"note\"><strong>{word}</strong> {text}</p>"),
    );
}

/// The end of the page: the command, the facts, and the notes that are no warnings.
fn method(page: &Page, out: &mut String) {
    write_line(
        out,
        format_args!(
            "<h2>How it was measured</h2>\n<pre><code>{}</code></pre>",
            escaped(&page.command)
        ),
    );
    out.push_str("<table class=\"facts\">\n<tbody>\n");
    for (name, fact) in &page.facts {
        write_line(
            out,
            format_args!(
                "<tr><th scope=\"row\">{}</th><td>{}</td></tr>",
                escaped(name),
                escaped(fact)
            ),
        );
    }
    out.push_str("</tbody>\n</table>\n");
    page.notes.iter().filter(|it| it.kind == NoteKind::Information).for_each(|it| note(it, out));
}

fn contents(page: &Page, out: &mut String) {
    let headings = page.sections.iter().enumerate().filter_map(|(index, it)| match it {
        Section::Heading(text) => Some((index, text)),
        _ => None,
    });
    if headings.clone().count() < CONTENTS_MIN {
        return;
    }
    out.push_str("<nav aria-label=\"Contents\">\n<ul>\n");
    for (index, text) in headings {
        write_line(out, format_args!("<li><a href=\"#s{index}\">{}</a></li>", escaped(text)));
    }
    out.push_str("</ul>\n</nav>\n");
}

fn table(table: &Table, out: &mut String) {
    let caption = escaped(&table.caption);
    write_line(
        out,
        format_args!(
            "<div class=\"scroll\" tabindex=\"0\" role=\"group\" aria-label=\"{caption}\">\n\
             <table class=\"figures\">\n<caption>{caption}</caption>\n<thead>\n<tr>"
        ),
    );
    for name in &table.header {
        write!(out, "<th scope=\"col\">{}</th>", escaped(name)).expect(INFALLIBLE);
    }
    out.push_str("</tr>\n</thead>\n<tbody>\n");
    let column_count = table.header.len();
    if table.rows.is_empty() {
        let span = column_count.max(1);
        write_line(out, format_args!("<tr><th colspan=\"{span}\" scope=\"row\">no data</th></tr>"));
    }
    for row in &table.rows {
        out.push_str("<tr>");
        let absent = column_count.saturating_sub(row.len());
        let cells = row.iter().map(String::as_str).chain(std::iter::repeat_n("", absent));
        for (column, cell) in cells.enumerate() {
            let cell = escaped(cell);
            if column == 0 {
                write!(out, "<th scope=\"row\">{cell}</th>").expect(INFALLIBLE);
            } else {
                // A narrow page shows the name of the column in each cell.
                let name = escaped(table.header.get(column).map_or("", String::as_str));
                write!(out, "<td data-name=\"{name}\">{cell}</td>").expect(INFALLIBLE);
            }
        }
        out.push_str("</tr>\n");
    }
    out.push_str("</tbody>\n</table>\n</div>\n");
}

#[cfg(test)]
mod tests;
