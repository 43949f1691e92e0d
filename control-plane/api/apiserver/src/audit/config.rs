//! Settings of the audit log. Their defaults are those of the command line, as kube-apiserver's.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// When events are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Later, from a buffer. Events that do not fit into it are lost.
    Batch,
    /// Before the response is sent. Events that cannot be written are lost.
    Blocking,
    /// As [`Mode::Blocking`], but a request whose first event cannot be written fails.
    BlockingStrict,
}

impl FromStr for Mode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "batch" => Ok(Mode::Batch),
            "blocking" => Ok(Mode::Blocking),
            "blocking-strict" => Ok(Mode::BlockingStrict),
            _ => Err("the modes are batch, blocking and blocking-strict".to_owned()),
        }
    }
}

/// The format of the log file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One JSON object a line.
    Json,
    /// One line of text with selected fields.
    Legacy,
}

impl FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "json" => Ok(Format::Json),
            "legacy" => Ok(Format::Legacy),
            _ => Err("the formats are json and legacy".to_owned()),
        }
    }
}

/// When a log file is replaced by a new one, and how long old ones are kept. 0 means without limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rotation {
    /// Maximum size of a file, in bytes.
    pub max_bytes: u64,
    /// Maximum number of old files.
    pub max_files: usize,
    /// Maximum age of old files, in days.
    pub max_days: u32,
    /// Whether old files are compressed.
    pub compress: bool,
}

/// The buffer of [`Mode::Batch`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Batch {
    /// Maximum number of events that wait.
    pub buffer: usize,
    /// Maximum number of events in a batch.
    pub max_events: usize,
    /// Maximum size of a batch, in bytes; none for no limit.
    pub max_bytes: Option<usize>,
    /// How long a batch waits for more events.
    pub max_wait: Duration,
    /// Maximum number of batches a second on average, and at once; none for no limit.
    pub throttle: Option<(f64, u32)>,
}

/// Settings of the log file.
#[derive(Clone, Debug)]
pub struct LogConfig {
    /// The file; `-` for standard output.
    pub path: PathBuf,
    /// Its rotation.
    pub rotation: Rotation,
    /// Its format.
    pub format: Format,
    /// When events are written.
    pub mode: Mode,
    /// Maximum number of events that wait in [`Mode::Batch`].
    pub buffer: usize,
    /// Size in bytes from which on events are written without bodies; none for no limit.
    pub max_event: Option<usize>,
}

/// Settings of the webhook.
#[derive(Clone, Debug)]
pub struct WebhookConfig {
    /// A kubeconfig with its address, and credentials for it.
    pub kubeconfig: PathBuf,
    /// When events are sent.
    pub mode: Mode,
    /// The buffer of [`Mode::Batch`].
    pub batch: Batch,
    /// Delay before the first repetition of a failed call.
    pub initial_backoff: Duration,
    /// Size in bytes from which on events are sent without bodies; none for no limit.
    pub max_event: Option<usize>,
}

/// Settings of the audit log.
#[derive(Clone, Debug)]
pub struct Config {
    /// The policy file.
    pub policy: PathBuf,
    /// The log file, if there is one.
    pub log: Option<LogConfig>,
    /// The webhook, if there is one.
    pub webhook: Option<WebhookConfig>,
}
