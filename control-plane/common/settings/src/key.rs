//! One row of the table of settings.

use crate::Kind;

/// A program that `skep run` starts and that reads settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Daemon {
    /// `skep-server`.
    Server,
    /// `skep-agent`.
    Agent,
    /// `skep-dns`.
    Dns,
}

impl Daemon {
    /// All daemons.
    pub const ALL: [Daemon; 3] = [Daemon::Server, Daemon::Agent, Daemon::Dns];

    /// The name of the program.
    #[must_use]
    pub const fn program(self) -> &'static str {
        match self {
            Daemon::Server => "skep-server",
            Daemon::Agent => "skep-agent",
            Daemon::Dns => "skep-dns",
        }
    }
}

/// What a setting applies to. That decides what a join, an election and a restore do with it, and what `skep status` compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The cluster, from `skep init` on: a machine with another value cannot join.
    Fixed,
    /// The cluster: `skep settings` changes the value for all servers. Such a value must not be a secret.
    Cluster,
    /// The cluster, which gets the value from the flag of a server, with the content of its file. See [`crate::shared`].
    Shared,
    /// Each server, because the value depends on its files or its network. A difference between servers is a problem.
    Alike,
    /// A single server.
    Server,
    /// A single machine, whose default is the value that the cluster had when the machine joined.
    Inherited,
    /// A single machine.
    Machine,
}

impl Scope {
    /// Whether the store, and so each snapshot, has a value for the whole cluster.
    #[must_use]
    pub const fn is_stored(self) -> bool {
        matches!(self, Scope::Fixed | Scope::Cluster | Scope::Inherited)
    }

    /// Whether only the machine of a server can have a value of its own.
    #[must_use]
    pub const fn needs_server(self) -> bool {
        !matches!(self, Scope::Inherited | Scope::Machine)
    }
}

/// One setting.
#[derive(Debug)]
pub struct Key {
    /// The key in files, and the flag without its `--`.
    pub name: &'static str,
    /// kubeadm's names for the setting, which only the installer accepts.
    pub aliases: &'static [&'static str],
    /// The values that the installer accepts. The flag of a daemon has its own parser, which may accept more.
    pub kind: Kind,
    /// What the setting applies to.
    pub scope: Scope,
    /// Whether a change in the store needs no restart, because only the leader's controllers read the setting.
    pub is_live: bool,
    /// The daemons to which the installer passes the value as a flag.
    pub to: &'static [Daemon],
    /// Other daemons with this flag, which get the value that was recorded when the machine joined its cluster.
    pub also: &'static [Daemon],
    /// The placeholder of the value in help texts.
    pub value_name: &'static str,
    /// The default, if it is a constant. The help text describes other defaults.
    pub default: Option<&'static str>,
    /// The help text, without a final full stop.
    pub help: &'static str,
}

impl Key {
    pub(crate) const fn new(name: &'static str, kind: Kind, scope: Scope) -> Key {
        let value_name = kind.placeholder();
        Key {
            name,
            aliases: &[],
            kind,
            scope,
            is_live: false,
            to: &[],
            also: &[],
            value_name,
            default: None,
            help: "",
        }
    }

    pub(crate) const fn aliases(self, aliases: &'static [&'static str]) -> Key {
        Key { aliases, ..self }
    }

    pub(crate) const fn live(self) -> Key {
        Key { is_live: true, ..self }
    }

    pub(crate) const fn passed_to(self, to: &'static [Daemon]) -> Key {
        Key { to, ..self }
    }

    pub(crate) const fn also_flag_of(self, also: &'static [Daemon]) -> Key {
        Key { also, ..self }
    }

    pub(crate) const fn value(self, value_name: &'static str) -> Key {
        Key { value_name, ..self }
    }

    pub(crate) const fn default(self, default: &'static str) -> Key {
        Key { default: Some(default), ..self }
    }

    pub(crate) const fn help(self, help: &'static str) -> Key {
        Key { help, ..self }
    }

    /// Whether the setting is a flag of a daemon.
    #[must_use]
    pub fn is_flag_of(&self, daemon: Daemon) -> bool {
        self.to.contains(&daemon) || self.also.contains(&daemon)
    }

    /// The help text, followed by the default as clap prints it.
    #[must_use]
    pub fn help_with_default(&self) -> String {
        match self.default {
            Some(default) => format!("{} [default: {default}]", self.help),
            None => self.help.to_owned(),
        }
    }
}
