//! The store alone, and one member and three members beside etcd. Members and load are a separate program, because they need a release
//! build of the store.

mod etcd;
mod load;
mod members;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::idle::mib;
use super::scratch::Scratch;
use super::{BenchContext, Figure, Goal, report, results};
use crate::builder;
use crate::run::{captured, command};
use crate::ui::Step;
use load::{Load, PAUSE};
use members::Members;

/// Printed before the comparison.
const CONDITIONS: &str = "\
Each store is measured as its API server uses it. kube-apiserver and etcd are two processes, so etcd's clients run in a process of their \
own and use its gRPC API (Put and Range), without TLS; their CPU time does not count. skep-server contains its store, so the clients of \
Skep's store run inside its members and call it directly; their CPU time counts as the store's. Another comparison, without goals, sends \
the same requests to both stores through gRPC. The number of clients and requests, the keys and the values are always the same. Clients \
are divided among the members, and one client alone uses all of them in turn, so most requests to three members begin at a follower, which \
needs the leader for them. Members are processes on loopback with their data on the same disk, and connect to each other by mutual TLS \
with the same certificates. Skep's are a small program around the store and the transport of skep-server. Both stores have their default \
settings, and sync each write before they answer.";

/// Goals for the ratio of Skep's value to etcd's, by prefix of the result's name.
const GOALS: &[(&str, Goal)] = &[
    ("puts, 1 clients", Goal::AtLeast(1.5)),
    ("puts", Goal::AtLeast(3.0)),
    ("linearizable reads", Goal::AtLeast(3.0)),
    ("CPU time per put", Goal::AtMost(1.0 / 3.0)),
    ("CPU time per linearizable read", Goal::Below(1.0)),
];
/// The longest time without a finished put, in milliseconds.
const MAX_PAUSE: f64 = 200.0;
/// Keys and values that the load leaves, in bytes: 10,000 keys such as `/bench/000000` with 1 KiB each.
const LIVE: u64 = 10_000 * (13 + 1024);

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let etcd = etcd::program(context)?;
    let version = etcd::version(&etcd)?;
    builder::build_benchmarks(context.layout)?;
    let program = context.layout.target.join("release/skep-bench-store");
    let scratch = Scratch::new(context.layout, "store")?;
    let step = Step::begin("measuring a store in the target directory");
    let alone = scratch.dir.join("alone");
    results::read(command(&program).arg("alone").arg(&alone), figures, || {})?;
    fs::remove_dir_all(&alone)?;
    step.done("");
    eprintln!("\n{}\n", report::paragraph(&format!("{CONDITIONS} The other store is etcd {version}.")));
    beside_etcd(&program, &etcd, &scratch.dir, context.churn, figures)
}

/// Measures both stores with one member, and then with three. The longest load comes last.
fn beside_etcd(
    program: &Path,
    etcd: &Path,
    dir: &Path,
    churn: Duration,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let (certificates, data) = (dir.join("certificates"), dir.join("members"));
    captured(command(program).arg("certificates").arg(&certificates))?;
    for count in [1, 3] {
        let title = if count == 1 { "1 member".to_owned() } else { format!("{count} members") };
        let members = Members::of_etcd(etcd, &data, &certificates, count)?;
        let theirs = load::measure(program, "load", &format!("etcd, {title}"), members, Duration::ZERO)?;
        fs::remove_dir_all(&data)?;
        let name = format!("Skep's store through gRPC, {title}");
        let members = Members::of_skep(program, &data, &certificates, count)?;
        let ours = load::measure(program, "load", &name, members, Duration::ZERO)?;
        fs::remove_dir_all(&data)?;
        figures.extend(compare_through_grpc(&title, ours.figures, &theirs.figures));
        let members = Members::of_skep(program, &data, &certificates, count)?;
        let ours = load::measure(program, "load-inside", &format!("Skep's store, {title}"), members, churn)?;
        fs::remove_dir_all(&data)?;
        let own = own_goals(&title, &ours);
        figures.extend(compare(&title, ours.figures, &theirs.figures));
        figures.extend(own);
    }
    Ok(())
}

/// Skep's results with goals of their own.
fn own_goals(title: &str, ours: &Load) -> [Figure; 3] {
    let figure = |name: &str, value: f64, unit: &str, most: f64| {
        Figure::new(&format!("{title}: {name}"), value, unit, Goal::AtMost(most))
    };
    [
        figure(PAUSE, ours.pause, "ms", MAX_PAUSE),
        figure("most disk use of a member", ours.disk, "MiB", 2.0 * mib(LIVE) + 64.0),
        Figure::new(&format!("{title}: passes with a failed request"), ours.failures as f64, "", Goal::Zero),
    ]
}

/// The results of both stores behind the same API. They have no goals, because skep-server does not use its store so.
fn compare_through_grpc(title: &str, ours: Vec<Figure>, theirs: &[Figure]) -> Vec<Figure> {
    let figures = compare(&format!("{title}, both through gRPC"), ours, theirs);
    figures.into_iter().map(|figure| Figure { goal: None, met: None, ..figure }).collect()
}

/// etcd's results, Skep's, and their ratios, which have the goals.
fn compare(title: &str, ours: Vec<Figure>, theirs: &[Figure]) -> Vec<Figure> {
    let pairs = ours.into_iter().filter_map(|own| {
        let other = theirs.iter().find(|other| other.name == own.name)?;
        Some((own, other.clone()))
    });
    pairs
        .flat_map(|(own, other)| {
            let goal = GOALS.iter().find(|(name, _)| own.name.starts_with(name));
            let goal = goal.map_or(Goal::None, |(_, goal)| *goal);
            let name = format!("{title}: {}", own.name);
            let ratio = Figure::new(&format!("{name}: ratio"), own.value / other.value, "", goal);
            [
                Figure { name: format!("{name}: etcd"), ..other },
                Figure { name: format!("{name}: ours"), ..own },
                ratio,
            ]
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::load::PAUSE_END;
    use super::*;

    #[test]
    fn ratios_have_the_goals() {
        let figure = |name: &str, value| Figure::new(name, value, "1/s", Goal::None);
        let ours = vec![figure("puts, 64 clients", 3.0), figure("only here", 1.0), figure("other", 2.0)];
        let theirs = [figure("puts, 64 clients", 4.0), figure("other", 1.0)];
        let figures = compare("3 members", ours, &theirs);
        let names: Vec<&str> = figures.iter().map(|figure| figure.name.as_str()).collect();
        assert_eq!(names.len(), 6, "{names:?}");
        assert_eq!(names[..2], ["3 members: puts, 64 clients: etcd", "3 members: puts, 64 clients: ours"]);
        assert_eq!((figures[2].value, figures[2].met), (0.75, Some(false)));
        assert_eq!((figures[5].value, figures[5].met), (2.0, None));
    }

    #[test]
    fn one_client_has_a_goal_of_its_own() {
        let ratio_of_two = |name: &str| {
            let figure = |value| Figure::new(name, value, "1/s", Goal::None);
            compare("1 member", vec![figure(2.0)], &[figure(1.0)])[2].met
        };
        assert_eq!(ratio_of_two("puts, 1 clients"), Some(true));
        assert_eq!(ratio_of_two("puts, 1000 clients"), Some(false));
    }

    #[test]
    fn comparison_through_grpc_has_no_goals() {
        let figure = |value| Figure::new("puts, 64 clients", value, "1/s", Goal::None);
        let figures = compare_through_grpc("3 members", vec![figure(1.0)], &[figure(2.0)]);
        assert_eq!(figures[2].name, "3 members, both through gRPC: puts, 64 clients: ratio");
        assert_eq!((figures[2].value, figures[2].met), (0.5, None));
        assert!(figures.iter().all(|figure| figure.goal.is_none()));
    }

    #[test]
    fn stalls_disk_use_and_failures_have_goals() {
        let met = |pause, disk, failures| {
            own_goals("1 member", &Load { figures: Vec::new(), pause, disk, failures })
                .map(|figure| figure.met)
        };
        assert_eq!(met(200.0, 83.0, 0), [Some(true); 3]);
        assert_eq!(met(201.0, 84.0, 1), [Some(false); 3]);
    }

    #[test]
    fn goals_belong_to_results_of_the_load() {
        let source = include_str!("../../../bench/src/store/load.rs");
        let goals = GOALS.iter().map(|(name, _)| name.split(", ").next().unwrap());
        for name in goals.chain([PAUSE, PAUSE_END]) {
            assert!(source.contains(&format!("\"{name}, ")), "{name}");
        }
        for data in ["VALUE: usize = 1024;", "KEYS: u64 = 10_000;", "\"/bench/{:06}\""] {
            assert!(source.contains(data), "{data}");
        }
    }
}
