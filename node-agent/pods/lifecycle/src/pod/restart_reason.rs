//! Why a running container is restarted.

/// Why a running container has to be stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestartReason {
    /// The image in the spec has changed.
    Image,
    /// The liveness probe failed.
    Liveness,
    /// The startup probe failed.
    Startup,
    /// A resize requires a restart.
    Resize,
}

impl RestartReason {
    /// Message of the `Killing` event; `what` is the kind of container.
    pub(super) fn message(self, what: &str, name: &str) -> String {
        match self {
            Self::Image => format!("{what} {name} definition changed"),
            Self::Liveness => format!("{what} {name} failed liveness probe"),
            Self::Startup => format!("{what} {name} failed startup probe"),
            Self::Resize => format!("Container {name} resize requires restart"),
        }
    }

    /// Whether the container is restarted whatever its restart policy is.
    pub(super) fn forces_restart(self) -> bool {
        matches!(self, Self::Image | Self::Resize)
    }
}
