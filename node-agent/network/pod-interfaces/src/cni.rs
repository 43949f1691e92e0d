//! What the agent reads of the CNI plugin's requests, and of CNI configurations.

use serde_json::Value;
use skep_views::raw::{Entries, Raw};
use skep_views::{FromTree as _, Text, views};

views! {
    /// A request of the container runtime, as the plugin passes it on.
    pub(crate) struct Request {
        command: Text = "command",
        container_id: String = "containerId",
        netns: String = "netns",
        ifname: Text = "ifname",
        args: Text = "args",
        config: Configuration = "config",
    }

    /// The configuration of a plugin, or a list of those.
    pub(crate) struct Configuration {
        version: Option<Text> = "cniVersion",
        plugin: Option<Text> = "type",
        /// They stay trees, since they are written back.
        plugins: Entries<Raw> = "plugins",
        /// Only for the command GC.
        valid_attachments: Box<[ValidAttachment]> = "cni.dev/valid-attachments",
    }

    /// An interface that the runtime still uses.
    pub(crate) struct ValidAttachment {
        container_id: Option<String> = "containerID",
        ifname: Option<String> = "ifname",
    }
}

/// The name of the plugin that a configuration is for.
pub(crate) fn plugin_of(configuration: &Value) -> Option<Text> {
    Configuration::from_tree(configuration).plugin
}
