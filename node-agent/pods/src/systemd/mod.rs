//! Creates, updates and removes systemd slices through D-Bus, like runc and the kubelet do.
//!
//! Each operation uses its own connection and waits until systemd has completed the job. May block for seconds.

pub mod logind;
mod message;
#[cfg(test)]
mod tests;

use message::{HEAD, Message, Method, Value, Writer, call, length};
use skep_pods_lifecycle::pod::resources::{CgroupSettings, PERIOD_US, weight};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A property of a unit.
type Property = (&'static str, Value);

const fn manager(name: &'static str, signature: &'static str) -> Method {
    Method {
        service: "org.freedesktop.systemd1",
        path: "/org/freedesktop/systemd1",
        interface: "org.freedesktop.systemd1.Manager",
        name,
        signature,
    }
}

const fn bus(name: &'static str, signature: &'static str) -> Method {
    Method {
        service: "org.freedesktop.DBus",
        path: "/org/freedesktop/DBus",
        interface: "org.freedesktop.DBus",
        name,
        signature,
    }
}

const JOBS: &str = "type='signal',interface='org.freedesktop.systemd1.Manager',member='JobRemoved'";

/// Timeout for replies and jobs.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Client of systemd's manager.
#[derive(Debug, Clone)]
pub struct Systemd {
    /// systemd's private socket, for root only.
    private_socket: PathBuf,
    /// Socket of the message bus, which is used if the private one fails.
    bus: PathBuf,
}

impl Systemd {
    /// The manager of this machine, if systemd is running.
    pub fn find() -> Option<Self> {
        let runs = Path::new("/run/systemd/system").is_dir();
        runs.then(|| Self {
            private_socket: "/run/systemd/private".into(),
            bus: "/run/dbus/system_bus_socket".into(),
        })
    }

    fn connect(&self) -> io::Result<Connection> {
        match Connection::open(&self.private_socket) {
            Ok(connection) => Ok(connection),
            Err(first) => Connection::on_bus(&self.bus).map_err(|second| {
                let text = format!(
                    "cannot connect to systemd at {} ({first}) or {} ({second})",
                    self.private_socket.display(),
                    self.bus.display()
                );
                io::Error::new(first.kind(), text)
            }),
        }
    }

    /// Starts a slice with limits, or updates an existing one.
    pub(crate) fn start(&self, slice: &str, k: &CgroupSettings, v2: bool) -> io::Result<()> {
        let mut all = vec![
            ("Description", Value::Text("Kubernetes pods".into())),
            ("DefaultDependencies", Value::Flag(false)),
            ("MemoryAccounting", Value::Flag(true)),
            ("CPUAccounting", Value::Flag(true)),
            (if v2 { "IOAccounting" } else { "BlockIOAccounting" }, Value::Flag(true)),
            ("TasksAccounting", Value::Flag(true)),
        ];
        if let Some((parent, _)) = slice.rsplit_once('-') {
            all.push(("Wants", Value::Texts(vec![format!("{parent}.slice")])));
        }
        all.extend(limits(k, v2));
        let mut body = Writer::default();
        body.text(slice);
        body.text("replace");
        body.properties(&all);
        body.no_units();
        let mut connection = self.connect()?;
        match connection.job(&manager("StartTransientUnit", "ssa(sv)a(sa(sv))"), body) {
            Err(e) if e.is("UnitExists") => self.change(slice, k, v2),
            other => Ok(other?),
        }
    }

    /// Changes the limits of a slice until the next boot.
    pub(crate) fn change(&self, slice: &str, k: &CgroupSettings, v2: bool) -> io::Result<()> {
        self.set(slice, &limits(k, v2))
    }

    /// Limits the processes and threads in a slice until the next boot.
    pub(crate) fn limit_tasks(&self, slice: &str, max: i64) -> io::Result<()> {
        self.set(slice, &[("TasksMax", number(max))])
    }

    fn set(&self, slice: &str, properties: &[Property]) -> io::Result<()> {
        if properties.is_empty() {
            return Ok(());
        }
        let mut body = Writer::default();
        body.text(slice);
        body.flag(true);
        body.properties(properties);
        self.connect()?.ask(&manager("SetUnitProperties", "sba(sv)"), body)?;
        Ok(())
    }

    /// Stops a slice and kills its processes. Succeeds if it does not exist.
    pub(crate) fn stop(&self, slice: &str) -> io::Result<()> {
        let mut body = Writer::default();
        body.text(slice);
        body.text("replace");
        match self.connect()?.job(&manager("StopUnit", "ss"), body) {
            Err(e) if e.is("NoSuchUnit") => Ok(()),
            other => Ok(other?),
        }
    }
}

fn number(n: i64) -> Value {
    Value::Number(u64::try_from(n).unwrap_or(0))
}

/// Limits as unit properties. systemd has a resolution of a hundredth of a CPU: quotas are rounded up, so that
/// containers are not throttled.
fn limits(k: &CgroupSettings, v2: bool) -> Vec<Property> {
    let mut out = Vec::new();
    if k.shares > 0 {
        out.push(match v2 {
            true => ("CPUWeight", number(weight(k.shares))),
            false => ("CPUShares", number(k.shares)),
        });
    }
    if k.quota > 0 {
        let period = if k.period > 0 { k.period } else { PERIOD_US };
        let micros = k.quota.saturating_mul(1_000_000) / period;
        let hundredth = 10_000;
        out.push((
            "CPUQuotaPerSecUSec",
            number(micros.saturating_add(hundredth - 1) / hundredth * hundredth),
        ));
    }
    if k.memory > 0 {
        out.push((if v2 { "MemoryMax" } else { "MemoryLimit" }, number(k.memory)));
    }
    out
}

/// Error of an operation: from systemd, or of the connection.
#[derive(Debug)]
enum Failure {
    Refused { name: String, text: String },
    Lost(io::Error),
}

impl Failure {
    fn is(&self, error: &str) -> bool {
        matches!(self, Self::Refused { name, .. } if name.rsplit('.').next() == Some(error))
    }
}

impl From<io::Error> for Failure {
    fn from(e: io::Error) -> Self {
        Self::Lost(e)
    }
}

impl From<Failure> for io::Error {
    fn from(f: Failure) -> Self {
        match f {
            Failure::Refused { name, text } => {
                Self::other(format!("systemd refused the request: {text} ({name})"))
            }
            Failure::Lost(e) => e,
        }
    }
}

fn invalid_response() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "invalid response from systemd")
}

/// A connection to the manager.
struct Connection {
    stream: BufReader<UnixStream>,
    serial: u32,
}

impl Connection {
    /// Connects and authenticates.
    fn open(path: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(path)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let mut stream = BufReader::new(stream);
        // The uid as decimal text in hexadecimal encoding.
        let user: String = nix::unistd::getuid().to_string().bytes().map(|b| format!("{b:02x}")).collect();
        stream.get_mut().write_all(format!("\0AUTH EXTERNAL {user}\r\n").as_bytes())?;
        let mut answer = String::new();
        (&mut stream).take(1024).read_line(&mut answer)?;
        if !answer.starts_with("OK") {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("authentication failed: {:?}", answer.trim()),
            ));
        }
        stream.get_mut().write_all(b"BEGIN\r\n")?;
        Ok(Self { stream, serial: 0 })
    }

    /// Connects to the message bus and subscribes to job signals, which the private socket sends automatically.
    fn on_bus(path: &Path) -> io::Result<Self> {
        let mut connection = Self::open(path)?;
        connection.ask(&bus("Hello", ""), Writer::default())?;
        let mut rule = Writer::default();
        rule.text(JOBS);
        connection.ask(&bus("AddMatch", "s"), rule)?;
        connection.ask(&manager("Subscribe", ""), Writer::default())?;
        Ok(connection)
    }

    fn send(&mut self, method: &Method, body: Writer) -> io::Result<u32> {
        self.serial += 1;
        self.stream.get_mut().write_all(&call(method, self.serial, body))?;
        Ok(self.serial)
    }

    fn receive(&mut self) -> io::Result<Message> {
        let mut head = [0; HEAD];
        self.stream.read_exact(&mut head)?;
        let mut all = vec![0; length(&head).ok_or_else(invalid_response)?];
        all[..HEAD].copy_from_slice(&head);
        self.stream.read_exact(&mut all[HEAD..])?;
        Message::read(&all).ok_or_else(invalid_response)
    }

    /// Calls a method; returns its reply, and the jobs that ended before it.
    fn ask(&mut self, method: &Method, body: Writer) -> Result<(Message, Vec<Message>), Failure> {
        let serial = self.send(method, body)?;
        let mut ended = Vec::new();
        loop {
            let message = self.receive()?;
            if message.reply_to == Some(serial) {
                return match message.error {
                    Some(name) => Err(Failure::Refused {
                        name,
                        text: message.texts.into_iter().next().unwrap_or_default(),
                    }),
                    None => Ok((message, ended)),
                };
            }
            if message.signal.as_deref() == Some("JobRemoved") {
                ended.push(message);
            }
        }
    }

    /// Calls a method that starts a job, and waits for its end.
    fn job(&mut self, method: &Method, body: Writer) -> Result<(), Failure> {
        let (answer, mut ended) = self.ask(method, body)?;
        let job = answer.texts.into_iter().next().ok_or_else(invalid_response)?;
        loop {
            // Path, unit and result of the job.
            let own = ended.iter().find(|m| m.texts.first() == Some(&job));
            match own.map(|m| m.texts.get(2).map(String::as_str)) {
                Some(Some("done")) => return Ok(()),
                Some(result) => {
                    let text = format!(
                        "systemd job {} ended with result {:?}",
                        method.name,
                        result.unwrap_or_default()
                    );
                    return Err(io::Error::other(text).into());
                }
                None => {}
            }
            ended = vec![self.receive()?];
        }
    }
}
