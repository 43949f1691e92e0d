//! The log file as a destination of events.

use super::config::{Batch, Format, LogConfig, Mode};
use super::encoded::Encoded;
use super::event::Event;
use super::file::LogFile;
use super::queue::Queue;
use super::{Shared, encode};
use parking_lot::Mutex;
use std::cell::Cell;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Capacity in bytes above which a buffer is not kept for the next event.
const MAX_REUSED: usize = 64 << 10;
/// Events that the task of [`Mode::Batch`] takes at once.
const MAX_BATCH: usize = 100;

thread_local! {
    static LINE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

enum Output {
    Stdout,
    File(LogFile),
}

impl Output {
    fn write(&mut self, line: &Encoded) -> io::Result<()> {
        match self {
            Output::Stdout => {
                let mut stdout = io::stdout().lock();
                line.write_to(&mut stdout)?;
                stdout.flush()
            }
            Output::File(file) => file.write(line),
        }
    }
}

/// The log file, or standard output.
pub(super) struct Log {
    format: Format,
    max_event: Option<usize>,
    pub(super) strict: bool,
    output: Arc<Mutex<Output>>,
    /// Set in [`Mode::Batch`].
    pub(super) queue: Option<Queue>,
    shared: Arc<Shared>,
}

/// Writes a line. Returns whether that succeeded.
fn write(output: &Mutex<Output>, line: &Encoded, shared: &Shared) -> bool {
    let written = output.lock().write(line);
    match &written {
        Ok(()) => shared.counters.log.succeeded(),
        Err(why) => shared.counters.log.failed(1, why),
    }
    written.is_ok()
}

impl Log {
    /// Opens the file.
    ///
    /// # Errors
    /// Those of the file.
    pub(super) fn open(config: &LogConfig, shared: &Arc<Shared>) -> io::Result<Self> {
        let output = match config.path == Path::new("-") {
            true => Output::Stdout,
            false => Output::File(LogFile::open(&config.path, config.rotation)?),
        };
        let output = Arc::new(Mutex::new(output));
        let queue = (config.mode == Mode::Batch).then(|| {
            let batch = Batch {
                buffer: config.buffer,
                max_events: MAX_BATCH,
                max_bytes: None,
                max_wait: Duration::ZERO,
                throttle: None,
            };
            let (output, writer) = (output.clone(), shared.clone());
            // One at a time, so that the lines keep their order.
            Queue::start(batch, 1, shared.clone(), move |lines| {
                let (output, shared) = (output.clone(), writer.clone());
                async move {
                    let work = move || {
                        for line in &lines {
                            write(&output, line, &shared);
                        }
                    };
                    // It fails only when the runtime ends.
                    let _ = tokio::task::spawn_blocking(work).await;
                }
            })
        });
        Ok(Log {
            format: config.format,
            max_event: config.max_event,
            strict: config.mode == Mode::BlockingStrict,
            output,
            queue,
            shared: shared.clone(),
        })
    }

    /// Writes an event, or adds it to the buffer. Returns whether it was taken.
    pub(super) fn write(&self, event: &Event) -> bool {
        let mut line = Encoded::from(LINE.take());
        line.clear();
        let format = |event: &Event, out: &mut Encoded| match self.format {
            Format::Json => event.write_json(false, out),
            Format::Legacy => event.write_legacy(&mut out.text),
        };
        if !encode(event, self.max_event, &self.shared.counters.truncate, format, &mut line) {
            return false;
        }
        line.text.push(b'\n');
        match &self.queue {
            Some(queue) => {
                queue.push(line);
                true
            }
            None => {
                let taken = write(&self.output, &line, &self.shared);
                if line.text.capacity() <= MAX_REUSED {
                    LINE.set(line.text);
                }
                taken
            }
        }
    }

    #[cfg(test)]
    pub(super) fn with_file(&self, change: impl FnOnce(&mut LogFile)) {
        if let Output::File(file) = &mut *self.output.lock() {
            change(file);
        }
    }
}
