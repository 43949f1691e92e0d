//! CertificateSigningRequests.

use crate::{ConditionDetails, ObjectMeta, Text};

views! {
    /// A CertificateSigningRequest.
    pub struct SigningRequest: View {
        metadata: ObjectMeta = "metadata",
        spec: SigningSpec = "spec",
        status: SigningStatus = "status",
    }

    /// What is requested, and by whom.
    pub struct SigningSpec {
        /// PEM in base64.
        request: Text = "request",
        signer_name: Text = "signerName",
        usages: Box<[Text]> = "usages",
        expiration_seconds: Option<i64> = "expirationSeconds",
        username: Text = "username",
        groups: Box<[Text]> = "groups",
    }

    /// The decision about a request, and its result.
    pub struct SigningStatus {
        conditions: Box<[ConditionDetails]> = "conditions",
        /// PEM in base64.
        certificate: Text = "certificate",
    }
}
