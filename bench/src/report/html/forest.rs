//! Forest plots: stacked ratios with their confidence intervals and a reference line at 1.
//!
//! Each row is a separate SVG whose coordinates are percentages of its width, so the plot fits any
//! page.

use super::escape::escape_html;
use crate::report::units::{estimate, factor};
use crate::statistics::Estimate;

/// Limits on the extent of the scale, as a factor on either side of 1.
const EXTENT_MIN: f64 = 1.25;
const EXTENT_MAX: f64 = 100.0;

/// Distance from the center to either end of the scale. The rest leaves space for a marker.
const HALF_WIDTH_PERCENT: f64 = 47.0;

/// Ratios with their confidence intervals.
#[derive(Clone, Debug, PartialEq)]
pub struct ForestPlot {
    /// The title, which names the numerator and the denominator.
    pub title: String,
    /// The ratios, with their names.
    pub rows: Vec<(String, Estimate)>,
}

pub(super) fn draw(forest: &ForestPlot, out: &mut String) {
    let bounds = |it: &Estimate| it.interval().unwrap_or((it.mean, it.mean));
    let all_bounds = forest.rows.iter().flat_map(|(_, ratio)| <[f64; 2]>::from(bounds(ratio)));
    let extent = all_bounds.map(|it| it.max(1.0 / it)).fold(EXTENT_MIN, f64::max).min(EXTENT_MAX);
    // The scale is logarithmic, so that 0.5 and 2 are equally far from 1.
    let x_position = |ratio: f64| {
        format!("{:.1}%", 50.0 + HALF_WIDTH_PERCENT * ratio.log(extent).clamp(-1.0, 1.0))
    };
    let title = escape_html(&forest.title);
    append_line!(out, "<figure class=\"forest\">\n<figcaption>{title}</figcaption>\n<div>");
    for (name, ratio) in &forest.rows {
        let (low, high) = bounds(ratio);
        let is_significant = ratio.interval().is_some() && (low > 1.0 || high < 1.0);
        // These are the first and the last series color of `page.css`.
        let class = if is_significant { "s0" } else { "s5" };
        let [low, mean, high] = [low, ratio.mean, high].map(x_position);
        append_line!(
            out,
            "<span>{}</span><svg class=\"{class}\" aria-hidden=\"true\"><line class=\"frame\" \
             x1=\"50%\" x2=\"50%\" y2=\"100%\"/><line class=\"line\" x1=\"{low}\" x2=\"{high}\" \
             y1=\"50%\" y2=\"50%\"/><circle class=\"marker\" cx=\"{mean}\" cy=\"50%\" r=\"4.5\"/>\
             </svg><span>{}</span>",
            escape_html(name),
            estimate(*ratio, factor)
        );
    }
    let [low, high] = [1.0 / extent, extent].map(factor);
    append_line!(
        out,
        "<span></span><p aria-hidden=\"true\"><span>{low}</span><span>1</span><span>{high}</span>\
         </p>\n</div>\n</figure>"
    );
}
