//! The token that an agent beside a kubelet asks for at its metrics port. The chart keeps it in a Secret.

/// Header with the token. API servers do not pass `Authorization` on to nodes.
pub const HEADER: &str = "skep-metrics-token";
/// Type of the Secret. Clients send no value of another one, whichever a node names.
pub const SECRET_TYPE: &str = "skep.dev/metrics-token";

const BEFORE_SECRET: &str = "this port needs the token in the Secret ";

/// The response to a request without the token, from an agent in this DaemonSet.
#[must_use]
pub fn refusal(daemonset: Option<(&str, &str)>) -> String {
    let token = match daemonset {
        Some((namespace, name)) => format!("{BEFORE_SECRET}{namespace}/{name}-metrics-token"),
        None => "this port needs the token in the agent's --metrics-token-file".to_owned(),
    };
    format!("{token}: send it as a bearer token, or use a kubectl-skep of the agent's version\n")
}

/// Namespace and name of the Secret in a [`refusal`].
#[must_use]
pub fn secret_in(refusal: &str) -> Option<(&str, &str)> {
    let (secret, _) = refusal.strip_prefix(BEFORE_SECRET)?.split_once(':')?;
    let is_name = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.'))
    };
    secret.split_once('/').filter(|(namespace, name)| is_name(namespace) && is_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_a_secret_and_no_other_path() {
        assert_eq!(secret_in(&refusal(Some(("net", "skep")))), Some(("net", "skep-metrics-token")));
        for daemonset in [None, Some(("..", "a")), Some(("a", "b/c")), Some(("a", "b?c")), Some(("", "a"))] {
            assert_eq!(secret_in(&refusal(daemonset)), None, "{daemonset:?}");
        }
    }
}
