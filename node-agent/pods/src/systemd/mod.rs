//! Creates, updates and removes systemd slices through D-Bus, like runc and the kubelet do.
//!
//! Each operation uses its own connection and waits until systemd has completed the job. May block for seconds.

pub(crate) mod logind;
mod private_socket;
#[cfg(test)]
mod tests;

use futures::StreamExt as _;
use skep_pods_lifecycle::pod::resources::{CgroupSettings, PERIOD_US, weight};
use std::io;
use std::num::NonZeroUsize;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use zbus::connection::Builder;
use zbus::{Connection, MatchRule, MessageStream, OwnedObjectPath, Variant};

/// A property of a unit.
type Property = (&'static str, Variant<'static>);

/// The socket of the message bus.
const BUS: &str = "/run/dbus/system_bus_socket";
const MANAGER: &str = "org.freedesktop.systemd1.Manager";

#[zbus::proxy(
    interface = "org.freedesktop.systemd1.Manager",
    default_service = "org.freedesktop.systemd1",
    default_path = "/org/freedesktop/systemd1"
)]
trait Manager {
    fn start_transient_unit(
        &self,
        name: &str,
        mode: &str,
        properties: &[Property],
        auxiliary_units: &[(&str, &[Property])],
    ) -> zbus::Result<OwnedObjectPath>;
    fn set_unit_properties(&self, name: &str, until_boot: bool, properties: &[Property]) -> zbus::Result<()>;
    fn stop_unit(&self, name: &str, mode: &str) -> zbus::Result<OwnedObjectPath>;
    fn kill_unit(&self, name: &str, whom: &str, signal: i32) -> zbus::Result<()>;
    fn subscribe(&self) -> zbus::Result<()>;
}

/// Timeout for replies and jobs.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of other jobs that may end before the reply to a call. More would block the connection.
const WAITING_SIGNALS: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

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
        runs.then(|| Self { private_socket: "/run/systemd/private".into(), bus: BUS.into() })
    }

    async fn connect(&self) -> io::Result<Connection> {
        let private = async {
            let stream = private_socket::connect(&self.private_socket).await?;
            Builder::unix_stream(stream).p2p().method_timeout(TIMEOUT).build().await
        };
        let first = match private.await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        open_bus(&self.bus).await.map_err(|second| {
            let (private, bus) = (self.private_socket.display(), self.bus.display());
            io::Error::other(format!("cannot connect to systemd at {private} ({first}) or {bus} ({second})"))
        })
    }

    /// Carries out an operation within the time limit. It has a thread of its own, since the caller's may belong to a runtime.
    fn run(
        &self,
        operation: impl AsyncFnOnce(&ManagerProxy<'_>) -> zbus::Result<()> + Send,
    ) -> io::Result<()> {
        let work = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                let connected = async {
                    let manager = ManagerProxy::new(&self.connect().await?).await.map_err(failure)?;
                    operation(&manager).await.map_err(failure)
                };
                tokio::time::timeout(TIMEOUT, connected).await?
            })
        };
        std::thread::scope(|threads| {
            let thread = std::thread::Builder::new().spawn_scoped(threads, work)?;
            thread.join().map_err(|_| io::Error::other("the call of systemd has failed"))?
        })
    }

    /// Starts a slice with limits, or updates an existing one.
    pub(crate) fn start(&self, slice: &str, k: &CgroupSettings, v2: bool) -> io::Result<()> {
        let mut all = vec![
            ("Description", "Kubernetes pods".into()),
            ("DefaultDependencies", false.into()),
            ("MemoryAccounting", true.into()),
            ("CPUAccounting", true.into()),
            (if v2 { "IOAccounting" } else { "BlockIOAccounting" }, true.into()),
            ("TasksAccounting", true.into()),
        ];
        if let Some((parent, _)) = slice.rsplit_once('-') {
            all.push(("Wants", vec![format!("{parent}.slice")].into()));
        }
        all.extend(limits(k, v2));
        self.run(async |manager| {
            match job(manager, manager.start_transient_unit(slice, "replace", &all, &[])).await {
                Err(error) if is(&error, "UnitExists") => set(manager, slice, &limits(k, v2)).await,
                result => result,
            }
        })
    }

    /// Changes the limits of a slice until the next boot.
    pub(crate) fn change(&self, slice: &str, k: &CgroupSettings, v2: bool) -> io::Result<()> {
        self.run(async |manager| set(manager, slice, &limits(k, v2)).await)
    }

    /// Limits the processes and threads in a slice until the next boot.
    pub(crate) fn limit_tasks(&self, slice: &str, max: i64) -> io::Result<()> {
        self.run(async |manager| set(manager, slice, &[("TasksMax", number(max))]).await)
    }

    /// Stops a slice and kills its processes. Succeeds if it does not exist.
    pub(crate) fn stop(&self, slice: &str) -> io::Result<()> {
        self.run(async |manager| match job(manager, manager.stop_unit(slice, "replace")).await {
            Err(error) if is(&error, "NoSuchUnit") => Ok(()),
            result => result,
        })
    }
}

async fn open_bus(socket: &Path) -> zbus::Result<Connection> {
    Builder::unix_stream(UnixStream::connect(socket)?).method_timeout(TIMEOUT).build().await
}

async fn set(manager: &ManagerProxy<'_>, slice: &str, properties: &[Property]) -> zbus::Result<()> {
    if properties.is_empty() { Ok(()) } else { manager.set_unit_properties(slice, true, properties).await }
}

/// Calls a method that starts a job, and waits for the job's end.
async fn job(
    manager: &ManagerProxy<'_>,
    call: impl Future<Output = zbus::Result<OwnedObjectPath>>,
) -> zbus::Result<()> {
    let connection = manager.inner().connection();
    let rule = MatchRule::builder().interface(MANAGER).member("JobRemoved").build()?;
    let mut signals = MessageStream::for_match_rule(rule, connection, Some(WAITING_SIGNALS)).await?;
    // The private socket sends signals unasked.
    if connection.is_bus() {
        manager.subscribe().await?;
    }
    let own = call.await?;
    while let Some(signal) = signals.next().await {
        let (_, job, unit, result): (u32, OwnedObjectPath, String, String) = signal?.body().deserialize()?;
        match &*result {
            _ if job != own => {}
            "done" => return Ok(()),
            _ => {
                return Err(zbus::Error::Failure(format!(
                    "systemd's job for {unit} ended with result {result:?}"
                )));
            }
        }
    }
    Err(zbus::Error::Failure("systemd has closed the connection".to_owned()))
}

/// Whether systemd has refused with the error of this name.
fn is(error: &zbus::Error, name: &str) -> bool {
    matches!(error, zbus::Error::MethodError(found, ..) if found.rsplit('.').next() == Some(name))
}

fn failure(error: zbus::Error) -> io::Error {
    match error {
        zbus::Error::MethodError(name, text, _) => {
            io::Error::other(format!("systemd refused the request: {} ({name})", text.unwrap_or_default()))
        }
        error => io::Error::other(error),
    }
}

fn number(n: i64) -> Variant<'static> {
    u64::try_from(n).unwrap_or(0).into()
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
