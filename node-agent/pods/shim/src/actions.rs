//! What containerd runs this program for: `start` before each container, and `delete` after it.
//!
//! For a pod that needs a pause container or that runs with containerd's own shim already, this process becomes that shim. So it does
//! for all other requests, such as that for the features of the OCI runtime.

use crate::bundle::Bundle;
use crate::error::{Context as _, Result, warn};
use crate::events::Events;
use crate::pod::Pod;
use crate::reaper::{self, Exit};
use crate::runtime::Runtime;
use crate::{container, service, sys};
use containerd_shim_protos::api::DeleteResponse;
use containerd_shim_protos::protobuf::Message as _;
use nix::unistd::{self, ForkResult};
use skep_shim_names::ORIGINAL;
use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

/// Where all shims have their sockets.
const SOCKETS: &str = "/run/containerd/s";

pub(crate) fn run() -> Result {
    let words: Vec<String> = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into()).collect();
    let flag = |name: &str| words.iter().skip_while(|word| *word != name).nth(1).cloned().unwrap_or_default();
    let here = || std::env::current_dir().map(Bundle).cannot("find the bundle");
    match words.last().map(String::as_str) {
        Some("--version") => {
            answer(concat!("containerd-shim-skep ", env!("CARGO_PKG_VERSION"), "\n").as_bytes())
        }
        Some("start") => start(&here()?, flag("-namespace")),
        Some("delete") => delete(here()?, flag("-namespace"), flag("-id")),
        _ => hand_over(),
    }
}

/// Returns only if it fails.
fn hand_over() -> Result {
    let mut words = std::env::args_os();
    let own = PathBuf::from(words.next().unwrap_or_default());
    let original = Path::new(".").join(own.with_file_name(ORIGINAL));
    let error = Command::new(&original).arg0(own).args(words).exec();
    Err(error).cannot(format_args!("run containerd's shim by the link {}", original.display()))
}

fn answer(bytes: &[u8]) -> Result {
    let mut output = std::io::stdout();
    output.write_all(bytes).and_then(|()| output.flush()).cannot("answer")
}

/// Prints the address of the pod's shim, and starts that for a sandbox.
fn start(bundle: &Bundle, namespace: String) -> Result {
    let spec = bundle.spec()?;
    if let Some(sandbox) = spec.sandbox().map(|id| bundle.beside(id)).filter(Bundle::is_claimed) {
        let socket = sandbox.socket().unwrap_or_default();
        // containerd would try for minutes.
        UnixStream::connect(&socket).cannot("reach the shim of the pod")?;
        return answer(bundle.claim(&socket)?.as_bytes());
    }
    if spec.shared().is_none() {
        return hand_over();
    }
    drop(spec);
    let name = fs::read_to_string("/proc/sys/kernel/random/uuid").cannot("choose a name")?;
    let socket = format!("{SOCKETS}/skep-{}", name.trim());
    // First, so that `delete` finds the socket whenever this process is killed.
    let address = bundle.claim(&socket)?;
    let listen = || {
        DirBuilder::new().recursive(true).mode(0o711).create(SOCKETS)?;
        let listener = UnixListener::bind(&socket)?;
        fs::set_permissions(&socket, fs::Permissions::from_mode(0o600)).map(|()| listener)
    };
    let listener = listen().cannot(format_args!("listen at {socket}"))?;
    match sys::fork().cannot("start the shim")? {
        ForkResult::Parent { .. } => answer(address.as_bytes()),
        ForkResult::Child => {
            let served = detach().and_then(|()| serve(listener, namespace, socket.clone()));
            let _ = fs::remove_file(socket);
            served.inspect_err(|error| warn(error))
        }
    }
}

/// Makes this process independent of containerd, and the parent of all that the OCI runtime starts.
fn detach() -> Result {
    let null = File::options().read(true).write(true).open("/dev/null").cannot("open /dev/null")?;
    let calls = unistd::setsid()
        .and_then(|_| nix::sys::prctl::set_child_subreaper(true))
        .and_then(|()| nix::sys::prctl::set_name(c"skep-shim"))
        .and_then(|()| unistd::dup2_stdin(&null))
        .and_then(|()| unistd::dup2_stdout(&null))
        .and_then(|()| unistd::dup2_stderr(&null));
    calls.cannot("detach from containerd")?;
    std::panic::set_hook(Box::new(|panic| warn(panic)));
    sys::use_one_heap();
    Ok(())
}

fn serve(listener: UnixListener, namespace: String, socket: String) -> Result {
    let containerd = std::env::var("TTRPC_ADDRESS").cannot("read TTRPC_ADDRESS")?;
    block_on(async {
        let events = Events::start(&containerd, &namespace);
        service::serve(listener, Arc::new(Pod::new(namespace, socket, events))).await
    })
}

/// Removes what a killed shim has left of a container. containerd also asks for this after an orderly removal.
fn delete(bundle: Bundle, namespace: String, id: String) -> Result {
    // Without a runtime, containerd's shim of version 1.6 would fail, and containerd would keep the bundle forever.
    if !bundle.is_claimed() && bundle.has_runtime() {
        return hand_over();
    }
    let is_dead = |socket: &String| {
        UnixStream::connect(socket).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    if let Some(socket) = bundle.socket().filter(is_dead) {
        let _ = fs::remove_file(socket);
    }
    if let Some(options) = bundle.options() {
        // containerd logs this, and would keep the bundle forever after a failure.
        let removed = block_on(container::remove(&Runtime { options, namespace, id, bundle }));
        removed.unwrap_or_else(|error| eprintln!("{error}"));
    }
    let Exit { status, time } = Exit::now(Exit::KILLED);
    let response = DeleteResponse { exit_status: status, exited_at: Some(time).into(), ..Default::default() };
    answer(&response.write_to_bytes().cannot("answer")?)
}

fn block_on(work: impl Future<Output = Result>) -> Result {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().max_io_events_per_tick(32).build().cannot("start")?.block_on(async {
        reaper::start()?;
        work.await
    })
}
