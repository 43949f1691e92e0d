//! The store alone, and one member and three members beside etcd. Members and load are a separate program, because they need an
//! optimized build of the store.

mod etcd;
mod load;
mod members;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::scratch::Scratch;
use super::{BenchContext, Figure, Goal, report, results};
use crate::run::{captured, command};
use crate::ui::Step;
use load::{Load, PAUSE};
use members::Members;

/// Printed before the comparison.
const CONDITIONS: &str = "\
Each store is measured as its API server uses it. kube-apiserver and etcd are two processes, so etcd's clients run in a process of their \
own and use its gRPC API (Put and Range), without TLS; their CPU time does not count. skep-server contains its store, so the clients of \
Skep's store run inside its members and call it directly; their CPU time counts as the store's. Another comparison, without floors, sends \
the same requests to both stores through gRPC. The number of clients and requests, the keys and the values are always the same. Clients \
are divided among the members, and one client alone uses all of them in turn, so most requests to three members begin at a follower, which \
needs the leader for them. Members are processes on loopback with their data on the same disk, and connect to each other by mutual TLS \
with the same certificates. Skep's are a small program around the store and the transport of skep-server. Both stores have their default \
settings, and sync each write before they answer.";

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let etcd = etcd::program(context)?;
    let version = etcd::version(&etcd)?;
    let program = context.selection.build_measured(context.layout, "store")?;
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
        let own = own_figures(&title, &ours);
        figures.extend(compare(&title, ours.figures, &theirs.figures));
        figures.extend(own);
    }
    Ok(())
}

/// Skep's results over all passes.
fn own_figures(title: &str, ours: &Load) -> [Figure; 3] {
    [
        Figure::new(&format!("{title}: {PAUSE}"), ours.pause, "ms", Goal::None),
        Figure::new(&format!("{title}: most disk use of a member"), ours.disk, "MiB", Goal::None),
        Figure::new(&format!("{title}: passes with a failed request"), ours.failures as f64, "", Goal::Zero),
    ]
}

/// The results of both stores behind the same API. They have no floors, because skep-server does not use its store so.
fn compare_through_grpc(title: &str, ours: Vec<Figure>, theirs: &[Figure]) -> Vec<Figure> {
    compare(&format!("{title}, both through gRPC"), ours, theirs)
}

/// etcd's results, Skep's, and their ratios.
fn compare(title: &str, ours: Vec<Figure>, theirs: &[Figure]) -> Vec<Figure> {
    let pairs = ours.into_iter().filter_map(|own| {
        let other = theirs.iter().find(|other| other.name == own.name)?;
        Some((own, other.clone()))
    });
    pairs
        .flat_map(|(own, other)| {
            let name = format!("{title}: {}", own.name);
            let ratio = Figure::new(&format!("{name}: ratio"), own.value / other.value, "", Goal::None);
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
    use crate::bench::floors;

    #[test]
    fn ratios_have_the_floors() {
        let figure = |name: &str, value| Figure::new(name, value, "1/s", Goal::None);
        let ours = vec![figure("puts, 64 clients", 3.0), figure("only here", 1.0), figure("other", 2.0)];
        let theirs = [figure("puts, 64 clients", 4.0), figure("other", 1.0)];
        let figures = floors::applied("store", compare("3 members", ours, &theirs));
        let names: Vec<&str> = figures.iter().map(|figure| figure.name.as_str()).collect();
        assert_eq!(names.len(), 6, "{names:?}");
        assert_eq!(names[..2], ["3 members: puts, 64 clients: etcd", "3 members: puts, 64 clients: ours"]);
        assert_eq!((figures[2].value, figures[2].met), (0.75, Some(false)));
        assert_eq!((figures[5].value, figures[5].met), (2.0, None));
    }

    #[test]
    fn one_client_has_a_floor_of_its_own() {
        let ratio_of_two = |name: &str| {
            let figure = |value| Figure::new(name, value, "1/s", Goal::None);
            floors::applied("store", compare("1 member", vec![figure(2.0)], &[figure(1.0)]))[2].met
        };
        assert_eq!(ratio_of_two("puts, 1 clients"), Some(true));
        assert_eq!(ratio_of_two("puts, 1000 clients"), Some(false));
    }

    #[test]
    fn comparison_through_grpc_has_no_floors() {
        let figure = |value| Figure::new("puts, 64 clients", value, "1/s", Goal::None);
        let figures = compare_through_grpc("3 members", vec![figure(1.0)], &[figure(2.0)]);
        let figures = floors::applied("store", figures);
        assert_eq!(figures[2].name, "3 members, both through gRPC: puts, 64 clients: ratio");
        assert_eq!((figures[2].value, figures[2].met), (0.5, None));
        assert!(figures.iter().all(|figure| figure.goal.is_none()));
    }

    #[test]
    fn failed_requests_are_defects() {
        let met = |pause, disk, failures| {
            own_figures("1 member", &Load { figures: Vec::new(), pause, disk, failures })
                .map(|figure| figure.met)
        };
        assert_eq!(met(200.0, 83.0, 0), [None, None, Some(true)]);
        assert_eq!(met(201.0, 84.0, 1), [None, None, Some(false)]);
    }

    #[test]
    fn pauses_are_results_of_the_load() {
        let source = include_str!("../../../bench/src/store/load.rs");
        for name in [PAUSE, PAUSE_END] {
            assert!(source.contains(&format!("\"{name}, ")), "{name}");
        }
    }
}
