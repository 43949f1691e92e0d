//! Compares the program's flags with their documentation, and its flags and metrics with the released ones.

use clap::CommandFactory as _;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use skep_dns::flags::Flags;
use skep_dns::metrics::{AnsweredBy, Metrics};
use skep_settings::Daemon;
use std::path::Path;
use std::time::Duration;

#[test]
fn released_flags_are_there_and_documented() {
    skep_reference::check_program(Daemon::Dns, &Flags::command());
}

#[test]
fn every_flag_is_a_setting_or_on_the_command_line_of_the_installer() {
    let settings = skep_configuration::Settings::default();
    let cluster = skep_configuration::Cluster::from_settings(&settings).unwrap();
    let node = skep_configuration::Node { name: "a".into(), ips: vec!["192.0.2.1".parse().unwrap()] };
    let files = skep_configuration::Paths::below(Path::new("/")).node();
    let arguments = skep_configuration::commands::dns(&cluster, &node, &files, &settings);
    // `skep run` adds --user when it runs as root.
    skep_reference::settings::check_command_line(Daemon::Dns, &Flags::command(), &arguments, &["user"]);
}

#[test]
fn released_metrics_are_there() {
    let metrics = Metrics::default();
    metrics.request(true, RecordType::A);
    metrics.response(ResponseCode::NoError, AnsweredBy::Zone, Duration::from_micros(1));
    skep_reference::released::check_metrics("dns", &metrics.render("api", 1));
}
