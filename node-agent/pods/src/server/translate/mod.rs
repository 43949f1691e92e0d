//! Translates a command's streams between WebSocket (`v5.channel.k8s.io`) and SPDY. Both directions run
//! independently, so that a command blocked on its output does not block its input.

mod linger;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use skep_object::Status;
use skep_streams::spdy::{Event, Reader, Writer};
use skep_streams::websocket::{self, Message, Socket, io_error};
use std::io;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// The next byte is the channel whose sending side is closed.
const CLOSE: u8 = 255;
/// Maximum size of the command's status, in bytes.
const STATUS: usize = 64 << 10;

/// Streams requested by a client.
#[derive(Debug, Clone, Copy, Default)]
pub struct StreamOptions {
    /// Standard input.
    pub stdin: bool,
    /// Standard output.
    pub stdout: bool,
    /// Standard error; never with a terminal.
    pub stderr: bool,
    /// A terminal.
    pub tty: bool,
}

/// SPDY stream ids.
#[derive(Debug, Clone, Copy)]
struct Ids {
    error: u32,
    stdin: Option<u32>,
    stdout: Option<u32>,
    stderr: Option<u32>,
    resize: Option<u32>,
}

fn frame(channel: u8, data: &[u8]) -> Message {
    let mut out = Vec::with_capacity(data.len() + 1);
    out.push(channel);
    out.extend_from_slice(data);
    Message::Binary(Bytes::from(out))
}

fn failure(message: &str) -> Vec<u8> {
    Status::internal(message).to_value().to_string().into_bytes()
}

/// Copies streams between client and runtime until either side closes.
pub async fn streams(socket: Socket, runtime: impl AsyncRead + AsyncWrite, options: StreamOptions) {
    let (reader, writer) = tokio::io::split(runtime);
    let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
    let (mut sink, mut source) = socket.split();
    let mut stdin = None;
    let status = async {
        let ids = open(&mut writer, options).await?;
        stdin = ids.stdin;
        // Upstream sends an empty message now. It makes kubectl print "Unknown stream id" if it arrives before kubectl is ready.
        let (pongs, mut pending_pongs) = mpsc::channel(1);
        let to_runtime = async {
            match forward(&mut source, &mut writer, &mut stdin, ids.resize, &mut pending_pongs).await {
                Ok(()) => Ok(None),
                // The runtime accepts no more input; still send its output to the client.
                Err(why) => {
                    tracing::debug!(%why, "input stream closed");
                    std::future::pending::<io::Result<Option<Vec<u8>>>>().await
                }
            }
        };
        let to_client = async { backward(&mut reader, &mut sink, ids, &pongs).await.map(Some) };
        tokio::select! {
            ended = to_runtime => ended,
            ended = to_client => ended,
        }
    }
    .await;
    let last = match status {
        // The client has gone.
        Ok(None) => None,
        Ok(Some(status)) if !status.is_empty() => Some(status),
        Ok(Some(_)) => Some(failure("the container runtime closed the streams without an exit status")),
        Err(why) => Some(failure(&why.to_string())),
    };
    let lingers = last.is_none() && options.stdin;
    let end_client = async move {
        if let Some(status) = last {
            let _ = sink.send(frame(ERROR, &status)).await;
        }
        if let Ok(socket) = sink.reunite(source) {
            websocket::end(socket).await;
        }
    };
    let end_runtime = async move {
        if lingers {
            linger::COMMANDS.wait(reader, writer, stdin).await;
        }
    };
    tokio::join!(end_client, end_runtime);
}

/// Opens the SPDY streams; the runtime starts once all expected ones exist.
async fn open<W: AsyncWrite + Unpin>(writer: &mut Writer<W>, options: StreamOptions) -> io::Result<Ids> {
    async fn open_stream<W: AsyncWrite + Unpin>(
        writer: &mut Writer<W>,
        name: &str,
        wanted: bool,
    ) -> io::Result<Option<u32>> {
        if !wanted {
            return Ok(None);
        }
        writer.open(&[("streamtype", name)]).await.map(Some)
    }
    Ok(Ids {
        error: writer.open(&[("streamtype", "error")]).await?,
        stdin: open_stream(writer, "stdin", options.stdin).await?,
        stdout: open_stream(writer, "stdout", options.stdout).await?,
        stderr: open_stream(writer, "stderr", options.stderr && !options.tty).await?,
        resize: open_stream(writer, "resize", options.tty).await?,
    })
}

/// Copies from the client to the runtime until the client closes. Clears `stdin` when the client closes that stream.
///
/// # Errors
/// Errors of the connection to the runtime.
async fn forward<W: AsyncWrite + Unpin>(
    source: &mut (impl StreamExt<Item = Result<Message, websocket::Error>> + Unpin),
    writer: &mut Writer<W>,
    stdin: &mut Option<u32>,
    resize: Option<u32>,
    pongs: &mut mpsc::Receiver<u32>,
) -> io::Result<()> {
    loop {
        let message = tokio::select! {
            message = source.next() => message,
            Some(number) = pongs.recv() => {
                writer.pong(number).await?;
                continue;
            }
        };
        let bytes = match message {
            // Python's client sends each `str` in a text frame.
            Some(Ok(message @ (Message::Binary(_) | Message::Text(_)))) => message.into_data(),
            // After a close frame, the next read answers it and returns `None`.
            Some(Ok(_)) => continue,
            Some(Err(_)) | None => return Ok(()),
        };
        match (bytes.first().copied(), bytes.get(1..).unwrap_or_default()) {
            (Some(STDIN), data) => {
                if let Some(id) = *stdin {
                    writer.data(id, data, false).await?;
                }
            }
            (Some(RESIZE), data) => {
                if let Some(id) = resize {
                    writer.data(id, data, false).await?;
                }
            }
            (Some(CLOSE), [STDIN]) => {
                if let Some(id) = stdin.take() {
                    writer.data(id, &[], true).await?;
                }
            }
            _ => {}
        }
    }
}

/// Copies from the runtime to the client until all streams are closed; returns the command's status.
///
/// # Errors
/// Errors of either connection.
async fn backward<R: AsyncRead + Unpin>(
    reader: &mut Reader<R>,
    sink: &mut (impl SinkExt<Message, Error = websocket::Error> + Unpin),
    ids: Ids,
    pongs: &mpsc::Sender<u32>,
) -> io::Result<Vec<u8>> {
    let mut open: Vec<u32> = [Some(ids.error), ids.stdout, ids.stderr].into_iter().flatten().collect();
    let mut status = Vec::new();
    while !open.is_empty() {
        match reader.next().await? {
            Some(Event::Data { id, data, last }) => {
                if id == ids.error {
                    let room = STATUS - status.len();
                    status.extend_from_slice(data.get(..data.len().min(room)).unwrap_or_default());
                } else if !data.is_empty() {
                    let channel = if Some(id) == ids.stderr { STDERR } else { STDOUT };
                    sink.send(frame(channel, &data)).await.map_err(io_error)?;
                }
                if last {
                    open.retain(|one| *one != id);
                }
            }
            Some(Event::Reset(id)) => open.retain(|one| *one != id),
            // Pings of the server have even numbers; one pending reply suffices.
            Some(Event::Ping(number)) if number % 2 == 0 => {
                let _ = pongs.try_send(number);
            }
            Some(Event::Ping(_)) => {}
            Some(Event::GoAway) | None => break,
        }
    }
    Ok(status)
}

#[cfg(test)]
mod tests;
