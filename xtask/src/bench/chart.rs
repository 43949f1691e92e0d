//! `cargo xtask chart`: the picture in the README, drawn from the recorded output of `cargo xtask bench --json`.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{Figure, median};

const PICTURE: &str = "docs/comparison.svg";
const RECORDED: &str = "xtask/src/bench/recorded";

/// The unit of a row says whether more is better.
const RATES: [&str; 2] = ["1/s", "MB/s"];

/// A bar: its label, the prefix of the names of its results, and the peer.
type Row = (&'static str, &'static str, &'static str);

/// The bars under their headings.
const GROUPS: &[(&str, &[Row])] = &[
    (
        "A whole node, beside k3s",
        &[
            ("memory with 10 pods", "node: memory", "k3s"),
            ("idle CPU time", "node: idle CPU", "k3s"),
            ("idle writes to disk", "node: writes", "k3s"),
            ("start until a Service answers", "node: start", "k3s"),
            ("restart until a Service answers", "node: restart", "k3s"),
            ("50 pods until all are ready", "node: 50 pods", "k3s"),
        ],
    ),
    (
        "The control plane under kube-burner with 1,000 nodes, beside Kubernetes",
        &[("CPU time", "kube-burner: CPU time", "Kubernetes")],
    ),
    (
        "Traffic of pods: the median and the range of requests, connections and bulk",
        &[
            ("one node, beside Cilium", "same node", "Cilium"),
            ("one node, beside tuned Cilium", "same node", "tuned Cilium"),
            ("the same with policies", "isolated pods", "tuned Cilium"),
            ("two nodes, beside Cilium", "routed", "Cilium"),
            ("two nodes, beside tuned Cilium", "routed", "tuned Cilium"),
            ("two nodes, beside k3s", "routed", "k3s"),
            ("two nodes, beside kube-proxy", "routed", "kube-proxy"),
            ("the same with a stateful firewall", "rules for pods", "kube-proxy"),
        ],
    ),
];

const WIDTH: f64 = 790.0;
const LINE: f64 = 24.0;
/// Where the factor 1 is, and the distance of each doubling.
const EQUAL: f64 = 310.0;
const DOUBLING: f64 = 50.0;

/// How many times better Skep is.
#[derive(Debug, PartialEq)]
struct Bar {
    factor: f64,
    /// The confidence interval of one result, or the range of several.
    range: [f64; 2],
    /// The values of a single result.
    values: String,
}

/// Draws the picture.
///
/// # Errors
/// When a result is missing, and I/O errors.
pub fn write(root: &Path) -> Result<()> {
    fs::write(root.join(PICTURE), draw(&recorded(root)?)?)?;
    println!("{PICTURE} is up to date");
    Ok(())
}

fn recorded(root: &Path) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for bench in ["node", "burner", "dataplane"] {
        let file = format!("{RECORDED}/{bench}.jsonl");
        let read = || -> Result<Vec<Figure>> {
            Ok(fs::read_to_string(root.join(&file))?
                .lines()
                .map(serde_json::from_str)
                .collect::<Result<_, _>>()?)
        };
        figures.extend(
            read().with_context(|| {
                format!("{file} must be the output of `cargo xtask bench {bench} --json`")
            })?,
        );
    }
    Ok(figures)
}

fn bar(figures: &[Figure], prefix: &str, peer: &str) -> Result<Bar> {
    let is_wanted = |figure: &Figure| {
        figure.name.starts_with(&format!("{prefix}: ")) && figure.name.ends_with(&format!(": {peer}"))
    };
    let found: Vec<_> = figures.array_windows().filter(|[theirs, _, _]| is_wanted(theirs)).collect();
    ensure!(
        !found.is_empty(),
        "{RECORDED} has no result {prefix:?} beside {peer}: run that benchmark with this peer"
    );
    let gain = |ours: &Figure, ratio: f64| if RATES.contains(&&*ours.unit) { ratio } else { 1.0 / ratio };
    let factors: Vec<f64> = found.iter().map(|[_, ours, ratio]| gain(ours, ratio.value)).collect();
    let (ends, values) = match found[..] {
        [[theirs, ours, ratio]] => (
            ratio.interval.iter().flatten().map(|end| gain(ours, *end)).collect(),
            format!("{} instead of {} {}", rounded(ours.value), rounded(theirs.value), ours.unit),
        ),
        _ => (factors.clone(), String::new()),
    };
    let factor = median(factors);
    Ok(Bar { factor, range: [f64::min, f64::max].map(|end| ends.iter().copied().fold(factor, end)), values })
}

fn rounded(value: f64) -> String {
    let decimals = usize::from(value < 20.0) + usize::from(value < 2.0);
    format!("{value:.decimals$}")
}

fn draw(figures: &[Figure]) -> Result<String> {
    let x = |factor: f64| (EQUAL + DOUBLING * factor.log2()).clamp(EQUAL - DOUBLING, EQUAL + 6.0 * DOUBLING);
    let (mut rows, mut y) = (String::new(), 2.5 * LINE);
    for (heading, bars) in GROUPS {
        y += 1.3 * LINE;
        writeln!(rows, r##"<rect y="{:.0}" width="{WIDTH}" height="20" fill="#fff"/>"##, y - 14.0)?;
        writeln!(rows, r#"<text x="12" y="{y:.0}" font-weight="bold">{heading}</text>"#)?;
        for (label, prefix, peer) in *bars {
            y += LINE;
            let Bar { factor, range: [low, high], values } = bar(figures, prefix, peer)?;
            let (left, right) = (x(factor).min(EQUAL), x(factor).max(EQUAL));
            let colour = if factor < 1.0 { "#c0392b" } else { "#e8a317" };
            writeln!(rows, r#"<text x="24" y="{y:.0}">{label}</text>"#)?;
            writeln!(
                rows,
                r#"<rect x="{left:.1}" y="{:.0}" width="{:.1}" height="16" fill="{colour}"/>"#,
                y - 13.0,
                right - left
            )?;
            writeln!(
                rows,
                r##"<path d="M{:.1} {:.0}v8m0 -4H{:.1}m0 -4v8" stroke="#222"/>"##,
                x(low),
                y - 9.0,
                x(high)
            )?;
            let text = format!(
                r##"<tspan font-weight="bold">{}×</tspan><tspan dx="8" fill="#555">{values}</tspan>"##,
                rounded(factor)
            );
            writeln!(rows, r#"<text x="{:.0}" y="{y:.0}">{text}</text>"#, x(high).max(EQUAL) + 8.0)?;
        }
    }
    let height = y + LINE;
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height:.0}" font-family="sans-serif" font-size="13">"#
    );
    writeln!(svg, "\n<rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>")?;
    writeln!(
        svg,
        r#"<text x="12" y="26" font-size="17" font-weight="bold">How many times better Skep is, on 2 cores</text>"#
    )?;
    for factor in [1.0, 2.0, 4.0, 8.0, 16.0, 32.0] {
        let (x, colour) = (x(factor), if factor > 1.0 { "#eee" } else { "#555" });
        writeln!(svg, r##"<text x="{x:.0}" y="58" text-anchor="middle" fill="#555">{factor}×</text>"##)?;
        writeln!(svg, r#"<path d="M{x:.0} 64V{:.0}" stroke="{colour}"/>"#, y + 8.0)?;
    }
    Ok(svg + &rows + "</svg>\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_picture_shows_the_recorded_results() {
        let root = crate::layout::Layout::find().root;
        let drawn = draw(&recorded(&root).unwrap()).unwrap();
        assert!(drawn == fs::read_to_string(root.join(PICTURE)).unwrap(), "run `cargo xtask chart`");
    }

    #[test]
    fn less_cost_and_more_rate_are_gains_and_a_missing_result_is_an_error() {
        let figures = [
            Figure::comparison("a: time", "k3s", "s", &[[1.0, 4.0], [1.0, 8.0], [2.0, 4.0]]),
            Figure::comparison("b: bulk", "Cilium", "MB/s", &[[1.0, 2.0]]),
            Figure::comparison("b: requests", "Cilium", "1/s", &[[2.0, 1.0]]),
            Figure::comparison("b: requests", "tuned Cilium", "1/s", &[[9.0, 1.0]]),
        ]
        .concat();
        let time = Bar { factor: 4.0, range: [2.0, 8.0], values: "1.00 instead of 4.0 s".into() };
        assert_eq!(bar(&figures, "a: time", "k3s").unwrap(), time);
        assert_eq!(
            bar(&figures, "b", "Cilium").unwrap(),
            Bar { factor: 1.25, range: [0.5, 2.0], values: String::new() }
        );
        assert!(bar(&figures, "b", "k3s").unwrap_err().to_string().contains("beside k3s"));
    }
}
