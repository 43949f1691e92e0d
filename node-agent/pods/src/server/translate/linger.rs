//! Keeps the connection to the runtime open after a client with standard input has closed. Some clients close right after their last
//! input, and a runtime discards the input that it has not passed to the command when its connection ends.

use parking_lot::Mutex;
use skep_streams::spdy::{Event, Reader, Writer};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// How long a connection stays open at most. The runtime does not report when a command has read its input.
const TIMEOUT: Duration = Duration::from_secs(300);
/// How long output is discarded at most, so that a command with endless output does not keep the agent busy.
const DISCARD: Duration = Duration::from_secs(10);
/// Maximum number of connections without a client.
const CONNECTIONS: usize = 256;

/// The commands of this agent.
pub(super) static COMMANDS: Lingering = Lingering::new();

/// The connections without a client, the oldest first. Dropping a sender ends its connection.
pub(super) struct Lingering(Mutex<VecDeque<oneshot::Sender<()>>>);

impl Lingering {
    const fn new() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }

    /// Closes standard input if it is open, and waits until the command exits or a limit is reached.
    pub(super) async fn wait<R, W>(&self, reader: Reader<R>, mut writer: Writer<W>, stdin: Option<u32>)
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let evicted = self.add();
        let close_input = async {
            if let Some(id) = stdin {
                let _ = writer.data(id, &[], true).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = close_input => {}
            () = discard_output(reader) => {}
            () = sleep(TIMEOUT) => {}
            _ = evicted => tracing::warn!(
                limit = CONNECTIONS,
                "too many commands outlast their clients, so the oldest loses its unread input: let clients wait for their commands"
            ),
        }
    }

    /// Adds a connection. At the limit, evicts the oldest, whose command has had the most time to read its input.
    fn add(&self) -> oneshot::Receiver<()> {
        let mut connections = self.0.lock();
        connections.retain(|connection| !connection.is_closed());
        if connections.len() == CONNECTIONS {
            connections.pop_front();
        }
        let (sender, evicted) = oneshot::channel();
        connections.push_back(sender);
        evicted
    }
}

/// Reads until the runtime closes the connection, or until output has arrived for longer than [`DISCARD`].
async fn discard_output<R: AsyncRead + Unpin>(mut reader: Reader<R>) {
    let mut first_output = None;
    loop {
        match reader.next().await {
            Ok(Some(Event::Data { .. })) => {
                if first_output.get_or_insert_with(Instant::now).elapsed() > DISCARD {
                    break;
                }
            }
            Ok(Some(Event::Reset(_) | Event::Ping(_))) => {}
            Ok(Some(Event::GoAway) | None) | Err(_) => break,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::data;
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    /// Lets a command linger, and returns the runtime's end of its connection.
    async fn command(all: &'static Lingering) -> DuplexStream {
        let (near, mut runtime) = tokio::io::duplex(64);
        let (reader, writer) = tokio::io::split(near);
        tokio::spawn(all.wait(Reader::new(reader), Writer::new(writer), Some(3)));
        let mut end_of_input = [0; 8];
        runtime.read_exact(&mut end_of_input).await.unwrap();
        assert_eq!(end_of_input[..], data(3, b"", true));
        runtime
    }

    /// The positions of the connections that are still open after a second. Each gets one line of output.
    async fn open(runtimes: &mut [DuplexStream]) -> Vec<usize> {
        sleep(Duration::from_secs(1)).await;
        let mut open = Vec::new();
        for (position, runtime) in runtimes.iter_mut().enumerate() {
            if runtime.write_all(&data(5, b"y\n", false)).await.is_ok() {
                open.push(position);
            }
        }
        open
    }

    #[tokio::test(start_paused = true)]
    async fn endless_output_without_a_client_is_not_read_for_ever() {
        static ALL: Lingering = Lingering::new();
        let mut runtimes = [command(&ALL).await];
        for _ in 0..2 * DISCARD.as_secs() {
            if open(&mut runtimes).await.is_empty() {
                return;
            }
        }
        panic!("the connection is still open");
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_newest_of_many_connections_stay_open() {
        static ALL: Lingering = Lingering::new();
        let mut runtimes = Vec::new();
        for _ in 0..10 * CONNECTIONS {
            runtimes.push(command(&ALL).await);
        }
        assert_eq!(open(&mut runtimes).await, Vec::from_iter(9 * CONNECTIONS..10 * CONNECTIONS));
    }

    #[tokio::test(start_paused = true)]
    async fn commands_that_have_exited_evict_no_slow_command() {
        static ALL: Lingering = Lingering::new();
        let mut slow = [command(&ALL).await];
        for _ in 0..10 * CONNECTIONS {
            drop(command(&ALL).await);
        }
        assert_eq!(open(&mut slow).await, [0]);
    }
}
