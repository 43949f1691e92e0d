//! `kubectl skep map`: a page that shows in the browser who talks to whom.
//!
//! [`cluster`] asks the nodes while a page is open, [`traffic`] computes rates from their sums, and [`graph`] adds them up by workload
//! and Service. The page's own code is in the folder `page`; its files are part of this program. [`history`] has the past from the
//! nodes' timelines, for the page's time line, for a [`recorded`] period, and for [`top`] in the terminal. [`work`] decides for all of them what figures mean.

mod cluster;
mod graph;
mod history;
mod meter;
mod recorded;
mod serve;
pub(crate) mod top;
mod traffic;
mod vertex;
mod work;

use crate::agents::Viewer;
use crate::period::{Period, PeriodFlags};
use crate::pods;
use crate::trace::namespace;
use anyhow::{Context as _, Result};
use cluster::Cluster;
use jiff::Timestamp;
use skep_client::HttpClient;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::NamedTempFile;
use tokio::net::TcpListener;

/// Options of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Namespace that the page shows initially, together with its peers; can be repeated. Default: all namespaces.
    #[arg(id = "namespace", short = 'n', long = "namespace", value_name = "NAME", value_parser = namespace)]
    namespaces: Vec<String>,
    #[command(flatten)]
    period: PeriodFlags,
    /// Port to listen on at 127.0.0.1; default: a free port.
    #[arg(long)]
    port: Option<u16>,
    /// Open the page in the browser.
    #[arg(long)]
    open: bool,
}

/// Serves the page until Ctrl-C is pressed.
pub(crate) async fn run(client: &HttpClient, namespace: &str, options: &Options) -> Result<()> {
    let now = Timestamp::now();
    let period = options
        .period
        .period(now)?
        .map(|period| Period { until: period.until.or(Some(now.as_second() as u32)), ..period });
    // Errors of the kubeconfig and missing rights are better said here than in the page.
    let viewer = Viewer::new(client, options.namespaces.first().map_or(namespace, String::as_str));
    viewer.nodes().await?;
    let port = options.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("cannot listen on 127.0.0.1:{port}; choose another port with --port"))?;
    let token = serve::token()?;
    let url = page(listener.local_addr()?, &token, &options.namespaces, period);
    let pods = pods::watch(&viewer).await;
    writeln!(std::io::stdout(), "The map is at {url} until you press Ctrl-C.")?;
    let _redirect = options.open.then(|| open(url));
    let cluster = Cluster::new(viewer, pods);
    tokio::select! {
        () = serve::serve(listener, &token, &cluster) => Ok(()),
        () = cluster.observe() => Ok(()),
        pressed = tokio::signal::ctrl_c() => Ok(pressed?),
    }
}

/// The address of the page, which has the state of its controls.
fn page(at: SocketAddr, token: &str, namespaces: &[String], period: Option<Period>) -> String {
    let time = |seconds: u32| Timestamp::from_second(seconds.into()).unwrap_or_default();
    let period = period
        .and_then(|Period { seconds, until }| Some((time(until?.saturating_sub(seconds)), time(until?))));
    let state = [
        (!namespaces.is_empty()).then(|| format!("namespaces={}", namespaces.join(","))),
        period.map(|(from, until)| format!("from={from}&until={until}")),
    ];
    let state = Vec::from_iter(state.into_iter().flatten()).join("&");
    format!("http://{at}/{token}/{}{state}", if state.is_empty() { "" } else { "#" })
}

/// A file for this user alone that leads a browser to a page. All users can read the arguments of a browser, so these must not have the
/// token.
fn redirect(dir: &Path, url: &str) -> std::io::Result<NamedTempFile> {
    let mut file = tempfile::Builder::new().prefix("skep-map-").suffix(".html").tempfile_in(dir)?;
    writeln!(
        file,
        r#"<!doctype html><meta http-equiv="refresh" content="0;url={url}"><a href="{url}">Map</a>"#
    )?;
    Ok(file)
}

/// Opens a page in the user's browser. Returns the file for that, which is removed on drop.
fn open(url: String) -> Option<NamedTempFile> {
    // A browser in a snap has temporary files of its own.
    let home = std::env::var_os("HOME").filter(|_| Path::new("/snap/bin").exists());
    let file = redirect(&home.map_or_else(std::env::temp_dir, PathBuf::from), &url);
    let file = file.inspect_err(|error| eprintln!("{error}; open {url} in a browser yourself")).ok()?;
    let path = file.path().to_owned();
    let program = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    // A thread, because the program may run as long as the browser.
    std::thread::spawn(move || {
        let mut browser = Command::new(program);
        browser.arg(path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let problem = match browser.status() {
            Ok(status) if status.success() => return,
            Ok(status) => format!("{program} has failed ({status})"),
            Err(error) => format!("cannot start {program}: {error}"),
        };
        eprintln!("{problem}; open {url} in a browser yourself");
    });
    Some(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Flags;
    use clap::Parser as _;

    #[test]
    fn only_the_user_can_read_the_file_with_the_token() {
        use std::os::unix::fs::MetadataExt as _;
        let dir = tempfile::tempdir().unwrap();
        let file = redirect(dir.path(), "http://127.0.0.1:80/t0ken/#namespaces=a").unwrap();
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert!(text.contains(r#"content="0;url=http://127.0.0.1:80/t0ken/#namespaces=a""#), "{text}");
        assert_eq!(file.path().metadata().unwrap().mode() & 0o777, 0o600);
        drop(file);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn the_page_begins_with_the_namespaces_of_the_command() {
        let page_of = |line: &str| {
            let flags = Flags::try_parse_from(line.split(' ')).unwrap();
            let crate::Command::Map(options) = flags.command else { panic!("{line}") };
            page((Ipv4Addr::LOCALHOST, 80).into(), "t", &options.namespaces, None)
        };
        assert_eq!(page_of("x map"), "http://127.0.0.1:80/t/");
        assert_eq!(page_of("x -n shop map"), "http://127.0.0.1:80/t/#namespaces=shop");
        assert_eq!(page_of("x map -n shop -n front"), "http://127.0.0.1:80/t/#namespaces=shop,front");
    }
}
