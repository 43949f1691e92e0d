//! Answers the requests for `/skep/v1/rotation`.

use super::{KEYS, Rotation, blocking};
use crate::gate::{AuthorizedRequest, Handler};
use crate::http::accept::Accept;
use crate::http::{body, response};
use crate::servers::id_text;
use bytes::Bytes;
use http::{Method, Response};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;
use skep_macros::dyn_async;
use skep_object::{Reason, Status};
use skep_pki::{Pki, Step, Subject};
use skep_registry::cache::store_status;
use skep_registry::hooks::Body;
use skep_store::{Compare, Op, Txn, TxnOutcome};
use std::sync::Arc;

/// The path of the requests.
pub const PATH: &str = "/skep/v1/rotation";
/// Maximum size of a request body, in bytes.
const MAX_BODY: usize = 1 << 10;

/// The state of rotations. It contains no key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// Number of the steps of all rotations so far.
    pub version: u64,
    /// The rotation that is not finished.
    pub step: Option<Step>,
    /// The servers that have not taken the last step.
    pub behind: Vec<String>,
    /// Whether the server also accepts tokens of keys in an administrator's files. Servers before 0.5.0 do not say.
    pub has_key_files: Option<bool>,
}

/// The body of a request for the next step.
#[derive(Serialize, Deserialize)]
pub(super) struct NextStep {
    pub(super) subject: Subject,
    /// The version that the sender knows, so that a repeated request takes no second step.
    pub(super) version: u64,
}

impl Progress {
    /// Why the next step cannot be taken.
    fn obstacle(&self, next: &NextStep) -> Option<String> {
        if let Some(other) = self.step.map(|step| step.subject).filter(|other| *other != next.subject) {
            return Some(super::unfinished(other));
        }
        if self.version != next.version {
            return Some(format!("the keys have version {}, not {}", self.version, next.version));
        }
        (!self.behind.is_empty())
            .then(|| format!("not all servers have the keys: {}", self.behind.join(", ")))
    }
}

#[dyn_async]
impl Handler for Arc<Rotation> {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let AuthorizedRequest { user, request, .. } = authorized;
        let (parts, sent) = request.into_parts();
        let sent = body::read(&parts.headers, sent, MAX_BODY).await?;
        match parts.method {
            Method::GET => {}
            Method::POST => {
                let next: NextStep = serde_json::from_slice(&sent).map_err(|why| {
                    Status::bad_request(format!("the body does not describe a step: {why}"))
                })?;
                self.advance(&next).await?;
                tracing::info!(user = %user.name, subject = next.subject.name(), "a rotation takes its next step");
            }
            _ => return Err(Status::method_not_allowed()),
        }
        let (pki, _) = self.latest().await?;
        Ok(response::value(200, &Accept::default(), &json!(self.progress(&pki))))
    }
}

impl Rotation {
    /// Adopts the latest keys. Returns them with the revision of those in the store.
    async fn latest(self: &Arc<Self>) -> Result<(Arc<Pki>, Option<u64>), Status> {
        self.store().barrier().await.map_err(store_status)?;
        let mut revision = None;
        self.follow_keys(&mut revision).await?;
        Ok((self.certificates.pki(), revision))
    }

    fn progress(&self, pki: &Pki) -> Progress {
        let (version, step) = (pki.rotated().version, pki.rotated().step);
        let mut members = self.store().members();
        members.retain(|member| self.report_of(member.id).is_none_or(|report| report.version < version));
        let behind = members.iter().map(|member| format!("{} ({})", member.address, id_text(member.id)));
        Progress { version, step, behind: behind.collect(), has_key_files: Some(self.keys.has_given()) }
    }

    async fn advance(self: &Arc<Self>, next: &NextStep) -> Result<(), Status> {
        let (pki, revision) = self.latest().await?;
        if let Some(why) = self.progress(&pki).obstacle(next) {
            return Err(Status::new(Reason::Conflict, why));
        }
        let subject = next.subject;
        let keys =
            blocking(move || pki.next_step(subject, Timestamp::now()).map_err(Status::internal)).await?;
        let key = Bytes::from_static(KEYS.as_bytes());
        let unchanged = match revision {
            Some(revision) => Compare::ModRevision(key.clone(), revision),
            None => Compare::Absent(key.clone()),
        };
        let txn = Txn { compare: vec![unchanged], ops: vec![Op::Put { key, value: keys.text().into() }] };
        match self.store().txn(txn).await.map_err(store_status)? {
            TxnOutcome::Committed { .. } => Ok(()),
            TxnOutcome::Conflict { .. } => {
                Err(Status::new(Reason::Conflict, "another command has taken this step"))
            }
        }
    }
}
