//! The configured authorizers, which are asked in their order until one allows or denies a request.

use super::configuration::{self, AuthorizationWebhookSettings, Authorizer};
use super::rbac::{Access, MASTERS, Rule};
use super::webhook::{Webhook, WebhookMetrics};
use super::{Rbac, node};
use crate::reload::{self, ConfigurationFile};
use parking_lot::RwLock;
use skep_api::expressions::identity::IdentityCompiler;
use skep_metrics::Exposition;
use skep_object::Path;
use skep_registry::request::UserInfo;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Settings of authorization. Without any, the node authorizer and RBAC decide.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// File with an AuthorizationConfiguration, which is read again when it changes.
    pub configuration: Option<PathBuf>,
    /// A webhook, instead of those of a file.
    pub webhook: Option<AuthorizationWebhookSettings>,
}

/// A request to decide on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Inquiry<'a> {
    /// Who sends it.
    pub(super) user: &'a UserInfo,
    /// What it does.
    pub(super) access: Access<'a>,
    /// Version of the resource, if it is known.
    pub(super) version: &'a str,
}

/// What an authorizer thinks of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Opinion {
    /// It is allowed.
    Allow,
    /// It is denied, whatever the next authorizers would say.
    Deny,
    /// The next authorizer decides; after the last one, the request is denied.
    #[default]
    None,
}

/// An opinion with its reasons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The opinion.
    pub opinion: Opinion,
    /// The reason; may be empty.
    pub reason: String,
    /// Errors on the way; may be empty.
    pub error: String,
}

impl Verdict {
    /// The reason of an approval, or what users read about a denial.
    pub(super) fn into_result(self) -> Result<String, String> {
        match (self.opinion, self.reason.as_str(), self.error.as_str()) {
            (Opinion::Allow, ..) => Ok(self.reason),
            (_, _, "") => Err(self.reason),
            (_, "", _) => Err(self.error),
            (_, reason, error) => Err(format!("{reason}\n{error}")),
        }
    }
}

impl From<Result<String, String>> for Verdict {
    fn from(decided: Result<String, String>) -> Self {
        let opinion = if decided.is_ok() { Opinion::Allow } else { Opinion::None };
        let (Ok(reason) | Err(reason)) = decided;
        Verdict { opinion, reason, error: String::new() }
    }
}

enum Step {
    Node,
    Rbac,
    Webhook(Box<Webhook>),
}

/// The configured authorizers.
pub(super) struct Chain {
    steps: RwLock<Arc<[Step]>>,
    /// Whether the node authorizer and RBAC were there at the start. Later versions of the file must agree.
    built_in: [bool; 2],
    file: Option<ConfigurationFile>,
    compiler: Arc<dyn IdentityCompiler>,
    metrics: WebhookMetrics,
}

impl Chain {
    /// Applies the settings and watches the configuration file; none without settings. Needs a runtime.
    pub(super) fn start(
        settings: &Settings,
        compiler: Arc<dyn IdentityCompiler>,
    ) -> Result<Option<Arc<Self>>, String> {
        let (file, authorizers, steps) = match (&settings.configuration, &settings.webhook) {
            (None, None) => return Ok(None),
            (Some(_), Some(_)) => {
                return Err("--authorization-config can not be specified when --authorization-webhook-* flags are defined: \
                            put the webhook into the file"
                    .to_owned());
            }
            (Some(path), None) => {
                let (file, (authorizers, steps)) =
                    ConfigurationFile::open(path.clone(), "authorization", |text| {
                        let authorizers = configuration::read(text)?;
                        let steps = steps(&authorizers, &*compiler)?;
                        Ok((authorizers, steps))
                    })?;
                (Some(file), authorizers, steps)
            }
            (None, Some(webhook)) => {
                let authorizers = configuration::of_flags(webhook)?;
                let steps = steps(&authorizers, &*compiler)?;
                (None, authorizers, steps)
            }
        };
        let chain = Arc::new(Chain {
            steps: RwLock::new(steps),
            built_in: built_in(&authorizers),
            file,
            compiler,
            metrics: WebhookMetrics::default(),
        });
        if chain.file.is_some() {
            reload::follow(&chain, Chain::reload);
        }
        Ok(Some(chain))
    }

    /// Reads the configuration file again if it has changed.
    pub(super) fn reload(&self) {
        let Some(file) = &self.file else { return };
        file.reload(|text| {
            let authorizers = configuration::read(text)?;
            if built_in(&authorizers) != self.built_in {
                return Err("authorizers of the types Node and RBAC can be neither added nor removed while the server runs: \
                            restart it"
                    .to_owned());
            }
            let steps = steps(&authorizers, &*self.compiler)?;
            *self.steps.write() = steps;
            Ok(())
        });
    }

    /// Decides on a request. `rbac` has the built-in authorizers.
    pub(super) async fn decide(&self, rbac: &Rbac, inquiry: &Inquiry<'_>) -> Verdict {
        if inquiry.user.in_group(MASTERS) {
            return Verdict { opinion: Opinion::Allow, ..Verdict::default() };
        }
        let steps = self.steps.read().clone();
        let (mut reasons, mut errors) = (Vec::new(), Vec::new());
        for step in &*steps {
            let verdict = match step {
                Step::Node => Verdict::from(rbac.decide_for_node(inquiry.user, &inquiry.access)),
                Step::Rbac => Verdict::from(rbac.decide_by_roles(inquiry.user, &inquiry.access)),
                Step::Webhook(webhook) => webhook.decide(inquiry, &self.metrics).await,
            };
            if verdict.opinion != Opinion::None {
                return verdict;
            }
            reasons.extend(Some(verdict.reason).filter(|reason| !reason.is_empty()));
            errors.extend(Some(verdict.error).filter(|error| !error.is_empty()));
        }
        Verdict { opinion: Opinion::None, reason: reasons.join("\n"), error: errors.join(", ") }
    }

    /// The same for code that cannot wait: blocks the thread, whose other tasks move to other threads.
    pub(super) fn decide_blocking(&self, rbac: &Rbac, inquiry: &Inquiry<'_>) -> Verdict {
        match Handle::try_current() {
            Ok(handle) if handle.runtime_flavor() == RuntimeFlavor::MultiThread => {
                tokio::task::block_in_place(|| handle.block_on(self.decide(rbac, inquiry)))
            }
            _ => Verdict {
                error: "authorizers can only be asked in a runtime with several threads".to_owned(),
                ..Verdict::default()
            },
        }
    }

    /// All rules that apply to a user in a namespace, and the reasons why they may be incomplete.
    pub(super) fn rules_for(
        &self,
        rbac: &Rbac,
        user: &UserInfo,
        namespace: &str,
    ) -> (Vec<Rule>, Vec<String>) {
        let (mut rules, mut errors) = (Vec::new(), Vec::new());
        for step in &**self.steps.read() {
            match step {
                Step::Node => errors.extend(node::unlisted_rules(user)),
                Step::Rbac => {
                    let (found, unresolved) = rbac.rules_for(user, namespace);
                    rules.extend(found);
                    errors.extend(unresolved);
                }
                Step::Webhook(_) => {
                    errors.push("webhook authorizer does not support user rule resolution".to_owned());
                }
            }
        }
        (rules, errors)
    }

    /// Appends the metrics.
    pub(super) fn expose(&self, out: &mut Exposition) {
        if let Some(file) = &self.file {
            file.expose(out);
        }
        let WebhookMetrics { calls, ignored, decisions, exclusions, condition_errors } = &self.metrics;
        decisions.expose(out);
        exclusions.expose(out);
        condition_errors.expose(out);
        let name = |rest: &str| format!("apiserver_authorization_webhook_{rest}");
        calls.expose_counts(out, &name("evaluations_total"), "Calls to authorization webhooks.");
        calls.expose_durations(
            out,
            &name("duration_seconds"),
            "Time of calls to authorization webhooks, in seconds.",
        );
        let help = "Failed calls to authorization webhooks after which the next authorizer was asked.";
        ignored.expose_counts(out, &name("evaluations_fail_open_total"), help);
    }
}

/// Whether there are a node authorizer and RBAC.
fn built_in(authorizers: &[Authorizer]) -> [bool; 2] {
    [Authorizer::Node, Authorizer::Rbac].map(|one| authorizers.contains(&one))
}

fn steps(authorizers: &[Authorizer], compiler: &dyn IdentityCompiler) -> Result<Arc<[Step]>, String> {
    let step = |(at, authorizer): (usize, &Authorizer)| -> Result<Step, String> {
        Ok(match authorizer {
            Authorizer::Node => Step::Node,
            Authorizer::Rbac => Step::Rbac,
            Authorizer::Webhook(name, configuration) => {
                let path = Path::new("authorizers").index(at);
                Step::Webhook(Box::new(Webhook::open(name, configuration, compiler, &path)?))
            }
        })
    };
    authorizers.iter().enumerate().map(step).collect()
}
