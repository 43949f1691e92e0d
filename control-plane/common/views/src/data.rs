//! Secrets and ConfigMaps. Their views copy all data, so they are not kept.

use crate::{ObjectMeta, Text, TextMap};

views! {
    /// A Secret.
    pub struct Secret: View {
        metadata: ObjectMeta = "metadata",
        kind: Text = "type",
        /// The values are in base64.
        data: TextMap = "data",
    }

    /// A ConfigMap.
    pub struct ConfigMap: View {
        metadata: ObjectMeta = "metadata",
        data: TextMap = "data",
        /// The values are in base64.
        binary_data: TextMap = "binaryData",
    }
}
