//! Bars for the documentation, readable on light and on dark.

use std::fmt::Write as _;

use crate::contestant::Contestant;
use crate::report::{Report, Spread};

const WIDTH: f64 = 720.0;
/// Where the bars begin, and how long the longest is.
const LEFT: f64 = 210.0;
const LONGEST: f64 = 440.0;
const ROW: f64 = 22.0;

/// A name, whether it is `ours`, a `limit` or an `other`, and a rate.
pub(crate) type Bar<'a> = (&'a str, &'static str, Spread);

/// Draws the events per second of every contestant, a group for each backlog.
pub(crate) fn svg(report: &Report) -> String {
    let bar = |(contestant, rate): (Contestant, Spread)| {
        let class = match contestant {
            Contestant::Waljet(_) | Contestant::OtherWaljet(_) | Contestant::Shared(_) | Contestant::PollingWaljet => {
                "ours"
            }
            Contestant::Walsender | Contestant::JetStream => "limit",
            _ => "other",
        };
        (contestant.name(), class, rate)
    };
    let groups = report.rates().into_iter();
    let groups = groups.map(|(name, runs)| (format!("{name}: events per second"), runs.into_iter().map(bar).collect()));
    bars("Events per second by backlog and relay", groups.collect())
}

/// Keeps two digits, since rounds vary by more: 12,518 becomes "13,000".
fn rounded(rate: f64) -> String {
    let unit = 10f64.powf((rate.log10().floor() - 1.0).max(0.0));
    let rate = ((rate / unit).round() * unit) as u64;
    if rate < 1000 { rate.to_string() } else { format!("{},{:03}", rate / 1000, rate % 1000) }
}

/// Draws groups of bars, each with a title and a scale of its own.
pub(crate) fn bars(label: &str, groups: Vec<(String, Vec<Bar<'_>>)>) -> String {
    let (mut body, mut y) = (String::new(), 0.0);
    for (title, runs) in groups {
        y += ROW * 1.5;
        // Writing to a string does not fail.
        let _ = writeln!(body, "<text class=\"title\" x=\"0\" y=\"{y}\">{title}</text>");
        let top = runs.iter().map(|(_, _, rate)| rate.most).fold(1.0, f64::max);
        for (name, class, rate) in runs {
            y += ROW;
            let (length, least, most) =
                (rate.median / top * LONGEST, rate.least / top * LONGEST, rate.most / top * LONGEST);
            let middle = y - 5.0;
            let _ = writeln!(
                body,
                "<text x=\"{:.0}\" y=\"{y}\" text-anchor=\"end\">{name}</text>\
                 <rect class=\"{class}\" x=\"{LEFT}\" y=\"{:.0}\" width=\"{length:.1}\" height=\"14\"/>\
                 <path d=\"M{:.1} {middle}H{:.1}\"/><text x=\"{:.0}\" y=\"{y}\">{}</text>",
                LEFT - 8.0,
                y - 12.0,
                LEFT + least,
                LEFT + most,
                LEFT + length.max(most) + 8.0,
                rounded(rate.median),
            );
        }
    }
    let height = y + ROW;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{label}\">\n\
         <style>text{{font:13px system-ui,sans-serif;fill:#24292f}}.title{{font-weight:600}}.ours{{fill:#1a7f5a}}.other{{fill:#8c959f}}\
         .limit{{fill:#c7ced6}}path{{stroke:#24292f}}@media(prefers-color-scheme:dark){{text{{fill:#e6edf3}}.limit{{fill:#444c56}}path{{stroke:#e6edf3}}}}</style>\n\
         {body}</svg>\n"
    )
}
