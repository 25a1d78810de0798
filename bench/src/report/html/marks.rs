//! Lays out the labels of vertical marker lines so that they do not overlap.
//!
//! Labels are placed in rows above the plot, to the right of their lines. From left to right, each
//! label takes the highest row from which its line crosses no earlier label, which produces a
//! staircase. If that needs too many rows, the lines are numbered instead and the page lists the
//! labels.

/// A labeled vertical line, such as a fault or a saturation point.
#[derive(Clone, Debug, PartialEq)]
pub struct Mark {
    /// The position on the x axis.
    pub at: f64,
    /// The label's text.
    pub label: String,
}

/// If the labels need more rows than this, they are replaced by numbers.
const ROW_COUNT_MAX: usize = 6;

/// Maximum label length in characters. Longer labels are truncated.
const LABEL_LEN_MAX: usize = 44;

/// Distance from a line to its label, and between labels.
const GAP: f64 = 4.0;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct PlacedMark {
    /// The position of the line.
    pub(super) x: f64,
    /// The left edge of the label.
    pub(super) left: f64,
    /// The row, counted from the top.
    pub(super) row: usize,
    /// The text that is drawn; may be empty.
    pub(super) text: String,
    /// The untruncated label.
    pub(super) label: String,
}

/// The layout of all labels, ordered by line position.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct LabelLayout {
    pub(super) marks: Vec<PlacedMark>,
    pub(super) row_count: usize,
    pub(super) is_numbered: bool,
}

/// Lays out the labels for `lines` so that none extends beyond `right`.
pub(super) fn lay_out_labels(
    mut lines: Vec<(f64, &str)>,
    right: f64,
    char_width: f64,
) -> LabelLayout {
    lines.sort_by(|a, b| a.0.total_cmp(&b.0));
    let texts = lines.iter().map(|(_, label)| truncate_label(label, LABEL_LEN_MAX)).collect();
    let marks = assign_rows(&lines, texts, right, char_width, below_crossed_labels);
    let row_count = count_rows(&marks);
    if row_count <= ROW_COUNT_MAX {
        return LabelLayout { marks, row_count, is_numbered: false };
    }
    let texts = (1..=lines.len()).map(|it| it.to_string()).collect();
    let mut marks = assign_rows(&lines, texts, right, char_width, first_free);
    // If too many lines coincide, drop the numbers that do not fit.
    for mark in marks.iter_mut().filter(|it| it.row >= ROW_COUNT_MAX) {
        mark.row = ROW_COUNT_MAX - 1;
        mark.text.clear();
    }
    LabelLayout { row_count: count_rows(&marks), marks, is_numbered: true }
}

fn count_rows(marks: &[PlacedMark]) -> usize {
    marks.iter().map(|it| it.row + 1).max().unwrap_or(0)
}

/// Collapses whitespace in `label` and truncates it to `len_max` characters plus an ellipsis.
pub(super) fn truncate_label(label: &str, len_max: usize) -> String {
    let label = label.split_whitespace().collect::<Vec<_>>().join(" ");
    match label.char_indices().nth(len_max) {
        Some((end, _)) => format!("{}...", label[..end].trim_end()),
        None => label,
    }
}

/// Chooses the row for a label that starts at `left` and belongs to the line at `x`. `ends` holds
/// the right edge of the last label in each row.
type ChooseRow = fn(ends: &[f64], x: f64, left: f64) -> usize;

/// Returns the first row below every label that the line would cross.
fn below_crossed_labels(ends: &[f64], x: f64, left: f64) -> usize {
    let left_edge = (x - 1.0).min(left - GAP);
    ends.iter().rposition(|end| *end > left_edge).map_or(0, |it| it + 1)
}

/// Returns the first row with space for the label, even if lines cross it.
fn first_free(ends: &[f64], _x: f64, left: f64) -> usize {
    ends.iter().position(|end| *end <= left - GAP).unwrap_or(ends.len())
}

fn assign_rows(
    lines: &[(f64, &str)],
    texts: Vec<String>,
    right: f64,
    char_width: f64,
    choose_row: ChooseRow,
) -> Vec<PlacedMark> {
    let mut ends: Vec<f64> = Vec::new();
    let mut marks = Vec::with_capacity(lines.len());
    for (&(x, label), text) in lines.iter().zip(texts) {
        let width = text.chars().count() as f64 * char_width;
        let left = (x + GAP).min(right - width).max(0.0);
        let row = choose_row(&ends, x, left);
        match ends.get_mut(row) {
            Some(end) => *end = left + width,
            None => ends.push(left + width),
        }
        marks.push(PlacedMark { x, left, row, text, label: label.to_owned() });
    }
    marks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows_of(layout: &LabelLayout) -> Vec<usize> {
        layout.marks.iter().map(|it| it.row).collect()
    }

    #[test]
    fn overlapping_labels_are_staggered() {
        let lines = vec![(300.0, "far away"), (0.0, "one"), (10.0, "two"), (20.0, "three")];
        let layout = lay_out_labels(lines, 600.0, 7.0);
        assert_eq!(rows_of(&layout), [0, 1, 2, 0]);
        assert_eq!(layout.row_count, 3);
        assert_eq!(layout.marks[1].left, 14.0);
    }

    #[test]
    fn label_at_the_edge_stays_inside() {
        let layout = lay_out_labels(vec![(590.0, "the leader is stopped")], 600.0, 7.0);
        assert_eq!(layout.marks[0].left, 600.0 - 21.0 * 7.0);
    }

    #[test]
    fn labels_and_lines_do_not_overlap() {
        let mut rng = fastrand::Rng::with_seed(11);
        for _ in 0..200 {
            let labels: Vec<(f64, String)> = (0..rng.usize(1..9))
                .map(|_| (rng.f64() * 600.0, "x".repeat(rng.usize(1..30))))
                .collect();
            let lines = labels.iter().map(|(at, label)| (*at, label.as_str())).collect();
            let layout = lay_out_labels(lines, 620.0, 7.0);
            for (index, mark) in layout.marks.iter().enumerate() {
                for other in &layout.marks[..index] {
                    let end = other.left + other.text.len() as f64 * 7.0;
                    assert!(other.row != mark.row || end < mark.left, "{layout:?}");
                    let is_crossed = other.row >= mark.row && end >= mark.x;
                    assert!(layout.is_numbered || !is_crossed, "{layout:?}");
                }
            }
        }
    }

    #[test]
    fn too_many_labels_become_numbers() {
        let lines = (0..9).map(|it| (100.0 + 12.0 * f64::from(it), "a label of some length"));
        let layout = lay_out_labels(lines.collect(), 600.0, 7.0);
        assert!(layout.is_numbered);
        assert_eq!(layout.marks[8].text, "9");
        assert_eq!(rows_of(&layout), [0; 9]);
        let lines = vec![(5.0, "again and again"); 60];
        assert!(lay_out_labels(lines, 600.0, 7.0).row_count <= ROW_COUNT_MAX);
        assert_eq!(lay_out_labels(Vec::new(), 600.0, 7.0), LabelLayout::default());
    }

    #[test]
    fn long_label_is_truncated_at_character_boundary() {
        let label = "\u{e9}".repeat(60);
        let layout = lay_out_labels(vec![(0.0, &label)], 600.0, 7.0);
        assert_eq!(layout.marks[0].text, format!("{}...", "\u{e9}".repeat(LABEL_LEN_MAX)));
        assert_eq!(layout.marks[0].label, label);
    }
}
