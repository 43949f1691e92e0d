//! skep-server: parses the command line, then starts the control plane or runs an offline command.

mod access;
mod added_cidrs;
mod address_pools;
mod admission;
mod api;
mod api_address;
mod audit;
mod authority;
mod capacity;
mod commands;
mod data_dir;
mod encryption;
mod envtest;
mod flags;
mod health;
mod identity;
mod leader;
mod listen;
mod lists;
mod manifests;
mod memory;
mod network;
mod own_keys;
mod peers;
mod private;
mod scheduling;
mod serve;
mod settings;
mod setup;
mod shared;
mod shutdown;
mod signals;
mod snapshot;
mod status;
mod storage;
mod stored_settings;
mod traffic_nodes;
mod warm;

use capacity::CapacityFlags;
use flags::Cli;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::OnceLock;
use tracing_subscriber::EnvFilter;

/// A write allocates and frees about a thousand small JSON nodes: with glibc's allocator it takes up to 20 % longer.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of threads of each runtime in this process.
static THREADS: OnceLock<usize> = OnceLock::new();

fn main() -> ExitCode {
    memory::disable_huge_pages();
    let line: Vec<OsString> = std::env::args_os().collect();
    let outcome = match line.first().and_then(|program| Path::new(program).file_name()?.to_str()) {
        Some(commands::envtest::ETCD) => envtest::etcd(&line),
        Some(commands::envtest::API_SERVER) => envtest::api_server(&line).and_then(run),
        _ => run(Cli::read(line).unwrap_or_else(|error| error.exit())),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("skep-server: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> anyhow::Result<()> {
    if let Some(command) = cli.command {
        return command.run(flags::check_setting);
    }
    if let Some(url) = cli.check_upgrade {
        let flags = &cli.serve;
        flags.identity.check_token_file()?;
        let files = flags.encryption.settings(&flags.data_dir);
        return commands::check_upgrade(&url, files, |stored| access::check_upgrade(flags, stored));
    }
    init_logging(cli.serve.verbose);
    private::restrict_data_dir(&cli.serve.data_dir);
    capacity::raise_open_files();
    THREADS.get_or_init(|| cli.serve.capacity.threads());
    new_runtime()?.block_on(serve::run(cli.serve))
}

/// A runtime for a part of the server, or for a command on its data.
fn new_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(*THREADS.get_or_init(|| CapacityFlags::default().threads()))
        .max_blocking_threads(16)
        .enable_all()
        .build()?;
    runtime.spawn(memory::release_free_pages());
    Ok(runtime)
}

/// Logs to standard error, filtered by `RUST_LOG` if it is set, otherwise by the number of `-v` flags.
fn init_logging(verbose: u8) {
    let default = match verbose {
        0 => "info,openraft=off,sled=warn",
        1 => "debug,openraft=info,sled=info,h2=info,hyper=info,rustls=info",
        _ => "trace,h2=info,hyper=info,rustls=info",
    };
    let is_set = std::env::var_os(EnvFilter::DEFAULT_ENV).is_some_and(|levels| !levels.is_empty());
    let filter = match EnvFilter::try_from_default_env() {
        Ok(filter) if is_set => filter,
        Err(error) if is_set => {
            eprintln!(
                "skep-server: RUST_LOG has no effect ({error}): use a form such as info,skep_store=debug"
            );
            EnvFilter::new(default)
        }
        _ => EnvFilter::new(default),
    };
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).init();
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use skep_settings::Daemon;

    #[test]
    fn released_flags_are_there_and_documented() {
        skep_reference::check_program(Daemon::Server, &super::Cli::command());
    }

    #[test]
    fn every_flag_is_a_setting_or_on_the_command_line_of_the_installer() {
        let mut settings = skep_configuration::Settings::default();
        for name in ["hardening", "pod-encryption", "service-proxy"] {
            settings.set(name, ["off"]).unwrap();
        }
        settings.set("pod-network", ["external"]).unwrap();
        let arguments = skep_configuration::commands::server(std::path::Path::new("/d"), &settings);
        // Users pass these with the setting `server-args`.
        let exempt = ["audit-", "authentication-", "authorization-", "oidc-", "requestheader-", "shutdown-"];
        skep_reference::settings::check_command_line(
            Daemon::Server,
            &super::Cli::command(),
            &arguments,
            &[
                &exempt[..],
                &["check-upgrade", "event-ttl", "kubeconfig-host", "proxy-client-", "token-auth-file"],
            ]
            .concat(),
        );
    }
}
