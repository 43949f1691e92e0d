//! Flags of the audit log, with the names and defaults of kube-apiserver.

use anyhow::{bail, ensure};
use clap::Args;
use clap::builder::BoolishValueParser;
use skep_apiserver::audit::{Audit, Batch, Config, Format, LogConfig, Mode, Rotation, WebhookConfig};
use skep_object::duration::parse as parse_duration;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Flags of the audit log.
#[derive(Args, Debug, Clone)]
pub(crate) struct AuditFlags {
    #[arg(long)]
    audit_policy_file: Option<PathBuf>,
    #[arg(long)]
    audit_log_path: Option<PathBuf>,
    #[arg(long)]
    audit_log_maxage: u32,
    #[arg(long)]
    audit_log_maxbackup: usize,
    #[arg(long)]
    audit_log_maxsize: u32,
    /// Compress old audit files
    #[arg(long, value_name = "BOOL", default_value_t = false, num_args = 0..=1, require_equals = true,
        default_missing_value = "true", action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    audit_log_compress: bool,
    /// Format of the audit file: json, or legacy for lines of text
    #[arg(long, value_name = "FORMAT", default_value = "json")]
    audit_log_format: Format,
    #[arg(long)]
    audit_log_mode: Mode,
    /// In batch mode: number of buffered events; further events are dropped
    #[arg(long, value_name = "NUMBER", default_value_t = 10_000)]
    audit_log_batch_buffer_size: usize,
    /// Omit request and response bodies from large events in the file
    #[arg(long, value_name = "BOOL", default_value_t = false, num_args = 0..=1, require_equals = true,
        default_missing_value = "true", action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    audit_log_truncate_enabled: bool,
    /// Size in bytes above which an event in the file is truncated
    #[arg(long, value_name = "BYTES", default_value_t = 102_400)]
    audit_log_truncate_max_event_size: usize,
    #[arg(long)]
    audit_webhook_config_file: Option<PathBuf>,
    /// When events are sent to the webhook: batch, blocking or blocking-strict
    #[arg(long, value_name = "MODE", default_value = "batch")]
    audit_webhook_mode: Mode,
    /// Delay before the first retry of a failed webhook request
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    audit_webhook_initial_backoff: Duration,
    /// In batch mode: number of buffered events; further events are dropped
    #[arg(long, value_name = "NUMBER", default_value_t = 10_000)]
    audit_webhook_batch_buffer_size: usize,
    /// In batch mode: maximum number of events per webhook request
    #[arg(long, value_name = "NUMBER", default_value_t = 400)]
    audit_webhook_batch_max_size: usize,
    /// In batch mode: how long to wait for more events before sending a batch
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    audit_webhook_batch_max_wait: Duration,
    /// In batch mode: limit the rate of webhook requests
    #[arg(long, value_name = "BOOL", default_value_t = true, num_args = 0..=1, require_equals = true,
        default_missing_value = "true", action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    audit_webhook_batch_throttle_enable: bool,
    /// Maximum average number of webhook requests per second
    #[arg(long, value_name = "NUMBER", default_value_t = 10.0)]
    audit_webhook_batch_throttle_qps: f64,
    /// Maximum burst of webhook requests
    #[arg(long, value_name = "NUMBER", default_value_t = 15)]
    audit_webhook_batch_throttle_burst: u32,
    /// Omit request and response bodies from large events for the webhook, and split large batches
    #[arg(long, value_name = "BOOL", default_value_t = false, num_args = 0..=1, require_equals = true,
        default_missing_value = "true", action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    audit_webhook_truncate_enabled: bool,
    /// Size in bytes above which an event for the webhook is truncated
    #[arg(long, value_name = "BYTES", default_value_t = 102_400)]
    audit_webhook_truncate_max_event_size: usize,
    /// Size in bytes above which a batch is split
    #[arg(long, value_name = "BYTES", default_value_t = 10_485_760)]
    audit_webhook_truncate_max_batch_size: usize,
}

impl AuditFlags {
    /// Opens the audit log; none without a policy and a place for the events.
    ///
    /// # Errors
    /// If the flags contradict each other, or a file cannot be used.
    pub(crate) fn start(&self) -> anyhow::Result<Option<Arc<Audit>>> {
        Ok(self.config()?.map(Audit::start).transpose()?)
    }

    fn config(&self) -> anyhow::Result<Option<Config>> {
        let (log, webhook) = (self.log(), self.webhook()?);
        match (&self.audit_policy_file, log.is_some() || webhook.is_some()) {
            (Some(policy), true) => Ok(Some(Config { policy: policy.clone(), log, webhook })),
            (None, false) => Ok(None),
            (Some(_), false) => bail!(
                "--audit-policy-file needs a destination for the events: set --audit-log-path or --audit-webhook-config-file"
            ),
            (None, true) => {
                bail!("no request is recorded without an audit policy: set --audit-policy-file")
            }
        }
    }

    fn log(&self) -> Option<LogConfig> {
        let path = self.audit_log_path.clone().filter(|path| !path.as_os_str().is_empty())?;
        Some(LogConfig {
            path,
            rotation: Rotation {
                max_bytes: u64::from(self.audit_log_maxsize) << 20,
                max_files: self.audit_log_maxbackup,
                max_days: self.audit_log_maxage,
                compress: self.audit_log_compress,
            },
            format: self.audit_log_format,
            mode: self.audit_log_mode,
            buffer: self.audit_log_batch_buffer_size,
            max_event: self.audit_log_truncate_enabled.then_some(self.audit_log_truncate_max_event_size),
        })
    }

    fn webhook(&self) -> anyhow::Result<Option<WebhookConfig>> {
        let Some(kubeconfig) = self.audit_webhook_config_file.clone() else { return Ok(None) };
        let (rate, burst) = (self.audit_webhook_batch_throttle_qps, self.audit_webhook_batch_throttle_burst);
        let throttled = self.audit_webhook_batch_throttle_enable;
        ensure!(
            !throttled || rate.is_finite() && rate > 0.0 && burst > 0,
            "--audit-webhook-batch-throttle-qps and --audit-webhook-batch-throttle-burst must be positive; to have no limit, \
             set --audit-webhook-batch-throttle-enable=false"
        );
        let truncates = self.audit_webhook_truncate_enabled;
        Ok(Some(WebhookConfig {
            kubeconfig,
            mode: self.audit_webhook_mode,
            batch: Batch {
                buffer: self.audit_webhook_batch_buffer_size,
                max_events: self.audit_webhook_batch_max_size,
                max_bytes: truncates.then_some(self.audit_webhook_truncate_max_batch_size),
                max_wait: self.audit_webhook_batch_max_wait,
                throttle: throttled.then_some((rate, burst)),
            },
            initial_backoff: self.audit_webhook_initial_backoff,
            max_event: truncates.then_some(self.audit_webhook_truncate_max_event_size),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use std::path::Path;

    #[derive(Parser, Debug)]
    #[command(mut_args = skep_settings::describe(skep_settings::Daemon::Server))]
    struct Line {
        #[command(flatten)]
        audit: AuditFlags,
    }

    fn config(line: &str) -> Result<Option<Config>, String> {
        let words = std::iter::once("test").chain(line.split_whitespace());
        let parsed = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        parsed.audit.config().map_err(|error| error.to_string())
    }

    #[test]
    fn command_line_of_kube_apiserver_is_understood() {
        assert!(config("").unwrap().is_none());
        let line = "--audit-policy-file=/p --audit-log-path=- --audit-log-maxage=30 --audit-log-maxbackup=10 \
                    --audit-log-maxsize=200 --audit-log-compress --audit-log-mode=blocking-strict \
                    --audit-webhook-config-file=/w --audit-webhook-initial-backoff=1m30s \
                    --audit-webhook-truncate-enabled=True";
        let config = config(line).unwrap().unwrap();
        let (log, webhook) = (config.log.unwrap(), config.webhook.unwrap());
        assert_eq!(log.path, Path::new("-"));
        let rotation = Rotation { max_bytes: 200 << 20, max_files: 10, max_days: 30, compress: true };
        assert_eq!((log.rotation, log.mode, log.max_event), (rotation, Mode::BlockingStrict, None));
        assert_eq!((webhook.mode, webhook.initial_backoff), (Mode::Batch, Duration::from_secs(90)));
        assert_eq!((webhook.max_event, webhook.batch.max_bytes), (Some(102_400), Some(10 << 20)));
    }

    #[test]
    fn errors_name_the_flag_to_change() {
        for (line, remedy) in [
            ("--audit-policy-file=/p", "set --audit-log-path"),
            ("--audit-log-path=/l", "set --audit-policy-file"),
            ("--audit-log-mode=fast", "batch, blocking and blocking-strict"),
            ("--audit-log-format=xml", "json and legacy"),
            ("--audit-webhook-initial-backoff=soon", "invalid duration"),
            ("--audit-webhook-config-file=/w --audit-webhook-batch-throttle-qps=0", "must be positive"),
        ] {
            let error = config(line).unwrap_err();
            assert!(error.contains(remedy), "{line}: {error}");
        }
    }
}
