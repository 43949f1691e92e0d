//! Errors, and their codes in the task API.

use containerd_shim_protos::ttrpc::{self, Code};
use std::fmt::Display;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;

/// Why a request has failed. containerd decides by the first three whether it goes on.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    NotFound(&'static str),
    #[error("{0} exists already")]
    Exists(String),
    #[error("{0}")]
    WrongState(&'static str),
    #[error("{0}")]
    Unsupported(&'static str),
    #[error("OCI runtime {command} failed: {message}")]
    Runtime { command: &'static str, message: String },
    #[error("cannot {0}")]
    Failed(String),
}

pub(crate) const NO_CHECKPOINTS: Error = Error::Unsupported(
    "this pod's shim has no checkpoints: install criu, restart skep-containerd, and create the pod again",
);

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

impl From<Error> for ttrpc::Error {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::NotFound(_) => Code::NOT_FOUND,
            Error::Exists(_) => Code::ALREADY_EXISTS,
            Error::WrongState(_) | Error::Unsupported(_) => Code::FAILED_PRECONDITION,
            Error::Runtime { .. } | Error::Failed(_) => Code::UNKNOWN,
        };
        ttrpc::Error::RpcStatus(ttrpc::get_status(code, error))
    }
}

/// Says what an error has prevented.
pub(crate) trait Context<T> {
    fn cannot(self, action: impl Display) -> Result<T>;
}

impl<T, E: Display> Context<T> for std::result::Result<T, E> {
    fn cannot(self, action: impl Display) -> Result<T> {
        self.map_err(|cause| Error::Failed(format!("{action}: {cause}")))
    }
}

/// Adds a line to containerd's log, through the pipe in the bundle of the sandbox. The line is lost while containerd does not run.
pub(crate) fn warn(message: impl Display) {
    let log = std::fs::File::options().write(true).custom_flags(nix::libc::O_NONBLOCK).open("log");
    let _ = log.and_then(|mut log| log.write_all(format!("containerd-shim-skep: {message}\n").as_bytes()));
}
