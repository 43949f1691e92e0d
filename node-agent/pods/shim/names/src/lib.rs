//! The names on which the shim, the agent and containerd's configuration agree.

/// The runtime handler with the fastest programs that work on a machine. It is the default, if it exists.
pub const FASTEST: &str = "skep";
/// The runtime handler with containerd's shim, which starts a pause container.
pub const WITH_PAUSE: &str = "runc";
/// The agent sets this annotation to `true` for pods whose containers each have their own processes, which the specification of a sandbox
/// does not show. Skep's shim runs only pods for which it gets that.
pub const NO_PAUSE: &str = "skep.dev/no-pause";
/// The link to containerd's shim. It is beside the link by which containerd runs Skep's shim in place of that.
pub const ORIGINAL: &str = "original";
/// The file in which the shim records a container's end as `CODE REASON`, in containerd's folder for that container. containerd removes
/// the task before it records the end, and would report an unknown one if it is killed in between.
pub const EXIT_FILE: &str = "skep-exit";
